//! The JSON document that a command prints with `-o json`, whether it succeeds or fails.

use std::{cell::RefCell, io::Write, rc::Rc};

use serde_json::{Value, json};

use crate::Failure;
use drigs_client::telemetry::sanitize::sanitize;

/// Keeps a command's JSON result until the command ends, so that an error becomes part of the same document. Clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct Document(Rc<RefCell<(Option<Value>, Stdout)>>);

/// What a command writes to stdout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stdout {
    #[default]
    OneDocument,
    /// One document, whose [`opening`] is printed.
    Opened,
    /// Documents that a script reads while the command runs. An error is the last of them.
    Stream,
    /// The user's data, to which nothing may be added. An error goes to stderr.
    Data,
}

impl Document {
    /// Makes the command print each result at once. A command that keeps running after a result must call this first.
    pub fn begin_stream(&self) {
        self.0.borrow_mut().1 = Stdout::Stream;
    }

    /// Records that stdout carries something other than JSON, such as a job's output or a file.
    pub fn begin_data(&self) {
        let stdout = &mut self.0.borrow_mut().1;
        if *stdout == Stdout::OneDocument {
            *stdout = Stdout::Data;
        }
    }

    /// Takes a result of the command. Returns the results that must be printed now.
    pub(super) fn put(&self, result: Value) -> Vec<Value> {
        let (kept, stdout) = &mut *self.0.borrow_mut();
        match (*stdout, kept.take()) {
            (Stdout::OneDocument, None) => {
                *kept = Some(result);
                Vec::new()
            }
            (_, earlier) => {
                *stdout = Stdout::Stream;
                earlier.into_iter().chain([result]).collect()
            }
        }
    }

    /// Changes the result, which is an empty object if there is none yet. Other output formats are not affected.
    pub fn edit(&self, change: impl FnOnce(&mut Value)) {
        change(self.0.borrow_mut().0.get_or_insert_with(|| json!({})));
    }

    /// Prints the result up to its first `job_id` now, so that a script can follow or cancel the job while the command waits.
    ///
    /// # Errors
    /// `out` cannot be written.
    pub fn print_opening(&self, out: &mut dyn Write) -> std::io::Result<()> {
        if let (Some(kept), stdout @ Stdout::OneDocument) = &mut *self.0.borrow_mut()
            && let Some(text) = opening(kept)
        {
            *stdout = Stdout::Opened;
            out.write_all(text.as_bytes())?;
        }
        out.flush()
    }

    /// Prints the command's error, and its document if `is_json`. Returns the exit code.
    pub fn finish(
        &self,
        result: Result<(), Failure>,
        is_json: bool,
        out: &mut dyn Write,
        err: &mut dyn Write,
    ) -> u8 {
        let (kept, stdout) = self.0.take();
        let mut failure = result.err();
        let error = failure.as_ref().filter(|it| it.code != 0).map(describe);
        let is_interrupted = failure.as_ref().is_some_and(|it| it.reason() == "INTERRUPTED");
        let (for_out, for_err) = match (stdout, error) {
            _ if !is_json => (None, None),
            (Stdout::OneDocument, error) => (Some(format!("{:#}", combine(kept, error))), None),
            (Stdout::Opened, error) => {
                let whole = combine(kept, error);
                let printed = if whole.is_array() { 2 } else { 1 };
                (format!("{whole:#}").splitn(printed + 1, '\n').last().map(str::to_owned), None)
            }
            // Ctrl-C is the normal end of a stream.
            (Stdout::Stream, error) => (error.filter(|_| !is_interrupted).map(line), None),
            (Stdout::Data, error) => (None, error.map(line)),
        };
        if let Some(text) = for_out
            && let Err(error) = writeln!(out, "{}", sanitize(&text)).and_then(|()| out.flush())
        {
            failure.get_or_insert(error.into());
        }
        let Some(Failure { code, message, is_printed, .. }) = failure else { return 0 };
        let message = (!message.is_empty() && !is_printed).then(|| format!("drigs: {message}"));
        for text in message.into_iter().chain(for_err) {
            let _ = writeln!(err, "{}", sanitize(&text));
        }
        code
    }
}

/// Removes the first `job_id` from a submission or a list of them. Returns the lines that open the document, with that field.
fn opening(document: &mut Value) -> Option<String> {
    let (start, first) = match document {
        Value::Array(several) => ("[\n  {\n    ", several.first_mut()?),
        one => ("{\n  ", one),
    };
    // Another field must follow the comma.
    let id = first.as_object_mut().filter(|it| it.len() > 1)?.remove("job_id")?;
    Some(format!("{start}\"job_id\": {id},\n"))
}

fn combine(result: Option<Value>, error: Option<Value>) -> Value {
    match (result, error) {
        (result, None) => result.unwrap_or_else(|| json!({ "done": "ok" })),
        (Some(Value::Object(mut fields)), Some(error)) => {
            fields.insert(String::from("error"), error);
            fields.into()
        }
        // Scripts rely on such a list to learn which part of a request succeeded.
        (Some(Value::Array(items)), Some(_)) if !items.is_empty() => items.into(),
        (_, Some(error)) => json!({ "error": error }),
    }
}

fn line(error: Value) -> String {
    json!({ "error": error }).to_string()
}

/// Returns the `error` field. `reason` and `detail` have the same meaning as in a problem of the HTTP API.
fn describe(failure: &Failure) -> Value {
    let detail = match failure.message.as_str() {
        "" => "see the command's other output",
        message => message,
    };
    json!({ "reason": failure.reason(), "detail": detail, "exit_code": failure.code })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_opening_has_the_id_and_leaves_the_document_as_it_was() {
        let job = |id| json!({ "job_id": id, "ended": null, "tasks": 1 });
        for result in [job(7), json!([job(7), job(8)])] {
            for fails in [false, true] {
                let [whole, opened] = [false, true].map(|opens| {
                    let (document, mut out) = (Document::default(), Vec::new());
                    document.put(result.clone());
                    if opens {
                        document.print_opening(&mut out).unwrap();
                        assert!(out.ends_with(b"\"job_id\": 7,\n"));
                    }
                    let outcome = if fails { Err(Failure::failed("no")) } else { Ok(()) };
                    document.finish(outcome, true, &mut out, &mut Vec::new());
                    serde_json::from_slice::<Value>(&out).unwrap()
                });
                assert_eq!(whole, opened);
            }
        }
    }
}
