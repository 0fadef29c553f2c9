//! Reads the job file or script that `drigs submit` was given.

use std::{fs, io::Read as _};

use super::script_args::{has_extension, is_spec_file};
use drigs_client::spec::{self, InputError, Span};
use drigs_core::model::text;

/// The contents of the file that `drigs submit` was given.
pub enum Source<'a> {
    JobFile { name: &'a str, text: String },
    Script { name: &'a str, text: String },
}

pub fn read_source<'a>(file: &'a str, args: &[String]) -> Result<Source<'a>, InputError> {
    let (name, text) = match file {
        "-" => ("stdin", read_text("stdin", &mut std::io::stdin())?),
        file => (file, read_named(file)?),
    };
    let is_script = text.starts_with("#!") || has_extension(file, &["sh", "bash"]);
    if is_script && !is_spec_file(file) {
        return Ok(Source::Script { name, text });
    }
    if !is_spec_file(file) && file != "-" {
        return Err(Span::new(file).error(
            "this file is not a job file (.yaml, .json), and has no `#!` line to run it as a script; add that line, or give the whole command, as in `drigs submit -- python3 train.py`",
        ));
    }
    if let Some(extra) = args.first() {
        return Err(Span::new(file).error(format!(
            "a job file takes no arguments, but got `{extra}`; add that argument to the command in the job file"
        )));
    }
    Ok(Source::JobFile { name, text })
}

fn read_named(file: &str) -> Result<String, InputError> {
    let place = Span::new(file);
    let mut opened = fs::File::open(file).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound if file.contains(['.', '/']) => place.error("no such file"),
        std::io::ErrorKind::NotFound => place
            .error(format!("no such file; a command goes after `--`: drigs submit -- {file} …")),
        _ => place.error(format!("cannot be read: {error}")),
    })?;
    read_text(file, &mut opened)
}

/// Reads a script or job file of at most 1 MiB. `name` is the source's name in errors.
pub(crate) fn read_text(name: &str, source: &mut dyn std::io::Read) -> Result<String, InputError> {
    let place = Span::new(name);
    let mut bytes = Vec::new();
    let limit = spec::MAX_TEXT as u64;
    source
        .take(limit + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| place.error(format!("cannot be read: {error}")))?;
    if bytes.len() as u64 > limit {
        return Err(place.error("the file is larger than the limit of 1 MiB"));
    }
    text::decode(&bytes)
        .map_err(|error| Span::new(format!("{name}:{}", error.line)).error(error.to_string()))
}
