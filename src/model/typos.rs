//! Warns about sweeps and artifact paths that are valid, but probably not what the user meant.

use crate::model::{
    JobSpec, Sweep, path_pattern::PathValues, submit_context::SCRIPT, sweep, text::shorten,
};

/// Returns at most one warning for each kind of mistake.
pub(crate) fn warnings(spec: &JobSpec) -> Vec<String> {
    let of_sweep = |sweep: &Sweep| {
        [unknown_placeholder(spec, sweep), placeholder_in_code(spec, sweep), split_value(sweep)]
    };
    let of_sweep = spec.sweep.as_deref().into_iter().flat_map(of_sweep);
    of_sweep.chain([artifact_list(spec)]).flatten().map(shorten).collect()
}

fn unknown_placeholder(spec: &JobSpec, sweep: &Sweep) -> Option<String> {
    let arguments = spec.command.iter().filter(|word| !sweep::is_program_text(word));
    let checkpoint_dir = spec.checkpoint.iter().flat_map(|it| &it.dir);
    // These paths have further placeholders, and validation rejects the unknown ones unless their braces are doubled.
    let (stdio, values) =
        (&spec.batch().stdio, PathValues { sweep: Some(sweep), ..PathValues::default() });
    let streams = [&stdio.stdin, &stdio.stdout, &stdio.stderr].into_iter().flatten();
    let streams = Vec::from_iter(streams.filter_map(|path| values.expand(path).ok()));
    let texts = arguments.chain(&spec.remote().artifacts).chain(checkpoint_dir).chain(&streams);
    let name = texts.flat_map(|it| placeholders(it)).find(|name| !sweep.0.contains_key(*name))?;
    let known = Vec::from_iter(sweep.0.keys().map(|it| format!("{{{it}}}"))).join(", ");
    Some(format!(
        "{{{name}}} is not a parameter of the sweep, so every task gets it literally; the placeholders are {known}"
    ))
}

fn placeholder_in_code(spec: &JobSpec, sweep: &Sweep) -> Option<String> {
    // In a script, such text is more likely a format string.
    let is_script = spec.env.contains_key(SCRIPT);
    let code = spec.command.iter().filter(|word| !is_script && sweep::is_program_text(word));
    let (typed, name) = code.flat_map(|it| placeholders(it)).find_map(|typed| {
        let similar = || sweep.0.keys().find(|name| name.eq_ignore_ascii_case(typed));
        Some((typed, sweep.0.get_key_value(typed).map(|(name, _)| name).or_else(similar)?))
    })?;
    Some(format!(
        "the sweep placeholder {{{typed}}} is not replaced in a shell command or other text with spaces, so the job gets it literally; use the environment variable, as in \"${name}\""
    ))
}

/// Returns the text between braces in `text` that could name a parameter. That leaves out JSON, `{}` and `a{2}`.
fn placeholders(text: &str) -> impl Iterator<Item = &str> {
    let is_name = |name: &&str| {
        name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
    };
    sweep::parts(text).filter_map(|(_, placeholder)| Some(placeholder?.0)).filter(is_name)
}

fn split_value(sweep: &Sweep) -> Option<String> {
    let is_unbalanced = |value: &&String| {
        let count = |c: char| value.matches(c).count();
        let pairs = [('[', ']'), ('(', ')'), ('{', '}')];
        pairs.into_iter().any(|(open, close)| count(open) != count(close)) || count('"') % 2 == 1
    };
    let (name, value) =
        sweep.0.iter().find_map(|(name, all)| Some((name, all.iter().find(is_unbalanced)?)))?;
    Some(format!(
        r"the value `{value}` of the sweep parameter `{name}` has an unmatched bracket or quote; --sweep splits at every comma, so write a comma within a value as `\,`, as in '{name}=[1\,2],[3\,4]'"
    ))
}

fn artifact_list(spec: &JobSpec) -> Option<String> {
    let path = spec.remote().artifacts.iter().find(|it| it.contains(','))?;
    Some(format!(
        "--artifacts: `{path}` is one path with a comma in its name, and the job fails if it does not exist; for several paths, repeat the flag, or give a list in a job file or in Python"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(values: &[&str], command: &[&str]) -> JobSpec {
        let texts = |all: &[&str]| Vec::from_iter(all.iter().map(|it| (*it).to_owned()));
        let sweep = Some(Box::new(Sweep([(String::from("lr"), texts(values))].into())));
        JobSpec { sweep, command: texts(command), ..JobSpec::default() }
    }

    #[track_caller]
    fn check(spec: &JobSpec, start: &str) {
        let all = warnings(spec);
        assert_eq!(all.len(), usize::from(!start.is_empty()), "{all:?}");
        assert!(all.iter().all(|it| it.starts_with(start)), "{all:?}");
    }

    #[test]
    fn unknown_placeholders_are_found_in_arguments_and_paths() {
        for (word, start) in [
            ("runs/{LR}", "{LR} is not a parameter"),
            ("{lr}/{learning-rate}", "{learning-rate} is not a parameter"),
            ("train --lr {lr}", "the sweep placeholder {lr} is not replaced"),
            ("train --lr {LR}", "the sweep placeholder {LR} is not replaced"),
            ("{lr}{}a{2}${HOME}{\"a\":1}{loss:.2f}", ""),
            ("awk {print} file", ""),
        ] {
            check(&job(&["1"], &["run", word]), start);
        }
        let mut spec = job(&["1"], &["run"]);
        spec.batch.get_or_insert_default().stdio.stdout = Some("{job}-{lr}-{{lr}}.out".into());
        check(&spec, "");
        spec.batch.get_or_insert_default().stdio.stderr = Some("{job}-{{LR}}.err".into());
        check(&spec, "{LR} is not a parameter");
        spec.checkpoint.get_or_insert_default().dir = Some("/ckpt/{rl}".into());
        check(&spec, "{rl} is not a parameter");
        spec.remote_mut().artifacts.push("out/{seed}".into());
        check(&spec, "{seed} is not a parameter");
        check(&JobSpec { sweep: None, ..job(&[], &["run", "{LR}"]) }, "");
    }

    /// Lists are a common sweep value (hydra-ecosystem/hydra#573), and can be nested (lsst/daf_butler#725).
    #[test]
    fn values_that_were_split_inside_brackets_are_found() {
        for (first, second) in
            [("[64", "64]"), ("(0.9", "0.99)"), ("{a:1", "b:2}"), ("\"a", "b\""), ("[[1]", "[2]]")]
        {
            check(&job(&[first, second], &["run"]), &format!("the value `{first}` of"));
        }
        check(&job(&["[64,64]", "f(x)", "\"a\"", "it's"], &["run"]), "");
    }

    #[test]
    fn a_comma_in_an_artifact_path_is_questioned() {
        for (path, start) in [("out,logs", "--artifacts: `out,logs`"), ("out/*.pt", "")] {
            let mut spec = JobSpec::default();
            spec.remote_mut().artifacts.push(path.into());
            check(&spec, start);
        }
    }
}
