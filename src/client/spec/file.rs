//! Reads and writes job files in YAML or JSON. [`fields`](super::fields) declares the keys.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use crate::spec::{
    Draft, InputError, Span,
    builder::Key,
    fields::FIELDS,
    names::{self, Ids},
    node::{self, Node, Value},
};
use drigs_core::model::{Collect as _, JobSpec, Sort as _};

/// Parses a job file. `file` is the name used in errors.
///
/// # Errors
/// Reports the line and column of the first error, with a suggestion for an unknown key.
pub fn read_file(file: &str, text: &str) -> Result<Draft, InputError> {
    let read = |root: Node| match root.value {
        Value::Null => {
            Err(Span::new(file).error("the job file is empty; a job needs `execution.entrypoint`"))
        }
        _ => read_job(&root, &Span::new(file)),
    };
    let draft = node::parse(file, text).and_then(read);
    draft.map_err(|error| node::copy_paste_error(file, text).unwrap_or(error))
}

/// Parses a job file with one job in each YAML document. Returns at least one job, and where each begins.
///
/// # Errors
/// The same as for [`read_file`].
pub fn read_documents(file: &str, text: &str) -> Result<Vec<(Draft, Span)>, InputError> {
    let read = |root: &Node| Ok((read_job(root, &root.span)?, root.span.clone()));
    let several = match node::parse(file, text) {
        Err(error) if error.message == node::SEVERAL_DOCUMENTS => {
            node::parse_all(file, text).and_then(|roots| roots.iter().map(read).collect())
        }
        Ok(_) | Err(_) => Ok(Vec::new()),
    };
    match several.map_err(|error| node::copy_paste_error(file, text).unwrap_or(error))? {
        jobs if jobs.is_empty() => Ok(vec![(read_file(file, text)?, Span::new(file))]),
        jobs => Ok(jobs),
    }
}

/// Like [`read_documents`], and accepts the names of jobs in a file with one document. With several, a name could be meant for
/// another of them, which has no ID yet.
///
/// # Errors
/// The same as for [`read_file`].
pub fn read_with_ids(
    file: &str,
    text: &str,
    ids: Ids<'_>,
) -> Result<Vec<(Draft, Span)>, InputError> {
    if let Ok(mut root) = node::parse(file, text)
        && names::replace_in_file(&mut root, ids)
    {
        return Ok(vec![(read_job(&root, &Span::new(file))?, Span::new(file))]);
    }
    read_documents(file, text)
}

/// Parses an HTTP submission: a job file, or the `{name, spec: {…}, priority}` request of DRIGS 0.1.
///
/// # Errors
/// The same as for [`read_file`].
pub fn read_request(source: &str, text: &str) -> Result<Draft, InputError> {
    let mut root = node::parse(source, text)
        .map_err(|error| node::copy_paste_error(source, text).unwrap_or(error))?;
    let Value::Table(entries) = &mut root.value else { return read_file(source, text) };
    let Some(index) = entries.iter().position(|(name, ..)| name == "spec") else {
        return read_file(source, text);
    };
    let (_, span, spec) = entries.remove(index);
    let mut draft = read_job(&spec, &span)?;
    read_section(&mut draft, &root, "", &["name", "priority", "spec"])?;
    Ok(draft)
}

/// Reads the top-level mapping of a job file. `span` is the location to report if the job has no command.
fn read_job(root: &Node, span: &Span) -> Result<Draft, InputError> {
    let mut draft = Draft::default();
    draft.places.insert("command", span.clone());
    read_section(&mut draft, root, "", &names_under(""))?;
    Ok(draft)
}

/// Reads one section of a job file, such as `resources`. Ignores keys without a value, and `x-` keys, which hold YAML anchors.
fn read_section(
    draft: &mut Draft,
    section: &Node,
    prefix: &str,
    known: &[&str],
) -> Result<(), InputError> {
    let mut entries: Vec<_> = section.entries()?.iter().collect();
    entries.retain(|(name, ..)| !name.starts_with("x-"));
    // The command for an `entrypoint` string depends on `args`.
    entries.order_by_key(|(name, ..)| name == "entrypoint");
    let mut seen = BTreeMap::new();
    for (name, span, node) in entries {
        if !known.contains(&name.as_str()) {
            return Err(span.error(unknown_key(name, known)));
        }
        if matches!(node.value, Value::Null) {
            continue;
        }
        let key = keys().find(|(_, key)| key.path.strip_prefix(prefix) == Some(name));
        if let Some(other) = key.and_then(|(field, _)| seen.insert(field, name)) {
            return Err(span.error(format!("`{name}` conflicts with `{other}`; keep one")));
        }
        let inner = format!("{prefix}{name}.");
        let children = names_under(&inner);
        // A name can be both a key and a section: `retry: 3` is short for `retry: {max: 3}`.
        match key.filter(|_| children.is_empty() || !matches!(node.value, Value::Table(_))) {
            Some((field, key)) => {
                draft.places.insert(field, node.span.clone());
                (key.read)(draft, node)?;
            }
            None => read_section(draft, node, &inner, &children)?,
        }
    }
    Ok(())
}

/// Returns the error message for an unknown key. It names the right section, a similar key, or all valid keys.
fn unknown_key(name: &str, known: &[&str]) -> String {
    if names_under("").contains(&name) {
        return format!(
            "unknown key `{name}` in this section; the key belongs at the top level of the job file"
        );
    }
    let mut nested = keys().filter_map(|(_, key)| key.path.split_once('.'));
    match (nested.find(|(_, key)| *key == name), nearest(&name.to_lowercase(), known)) {
        (Some((section, _)), _) => {
            format!("unknown key `{name}` in this section; the key belongs under `{section}`")
        }
        (None, Some(nearest)) => format!("unknown key `{name}`; did you mean `{nearest}`?"),
        (None, None) => format!("unknown key `{name}`; valid keys: {}", known.join(", ")),
    }
}

/// Returns the valid key that is closest to a misspelled one, for a "did you mean" hint.
fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let distance = |candidate: &str| strsim::damerau_levenshtein(word, candidate);
    // The distance takes time and memory for each pair of letters, so a long word is ruled out first.
    let similar = known.iter().copied().filter(|it| word.len() <= 4 * it.len());
    let close = similar.filter(|it| distance(it) <= 1 + it.len() / 4);
    close.min_by_key(|it| (distance(it), it.len().abs_diff(word.len())))
}

/// Returns every job file key, paired with the name of the job setting that it sets.
pub fn keys() -> impl Iterator<Item = (&'static str, &'static Key<Draft>)> {
    FIELDS.iter().flat_map(|field| field.keys.iter().map(|key| (field.name, key)))
}

/// Returns the sorted names that are valid in one section of a job file. `prefix` is like `resources.`, or empty for the top
/// level.
fn names_under(prefix: &str) -> Vec<&'static str> {
    let paths = keys().filter_map(|(_, key)| key.path.strip_prefix(prefix));
    let mut names: Vec<_> = paths.filter_map(|path| path.split('.').next()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Returns the top-level keys of a job file, and the keys of its sections in the form `resources.gpus`.
pub fn known_keys() -> Vec<String> {
    let nested = keys().map(|(_, key)| key.path).filter(|path| path.matches('.').count() == 1);
    names_under("").into_iter().chain(nested).map(str::to_owned).collect()
}

fn written_keys(spec: &JobSpec) -> impl Iterator<Item = (&'static str, Json)> {
    keys().filter_map(|(_, key)| Some((key.path, key.write.as_ref()?(spec)?)))
}

/// Converts a spec to a job file that submits the same job, except for uploaded files.
pub fn to_job_file(spec: &JobSpec) -> Json {
    let mut file = Json::Null;
    for (path, value) in written_keys(spec) {
        match path.split_once('.') {
            // Sections keep unset keys as null, as in DRIGS 0.1.
            Some((section, key)) => file[section][key] = value,
            None if value.is_null() => {}
            None => file[path] = value,
        }
    }
    file
}

/// Returns the job file keys in which `spec` differs from the default job, with their values.
pub fn changed_keys(spec: &JobSpec) -> BTreeMap<&'static str, Json> {
    let defaults: Vec<_> = written_keys(&JobSpec::default()).collect();
    let is_set = |value: &Json| !value.is_null() && *value != serde_json::json!({});
    written_keys(spec).filter(|entry| is_set(&entry.1) && !defaults.contains(entry)).into_map()
}
