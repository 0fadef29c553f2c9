//! Finds a failed program's own last error in the last lines of its output, whose secrets the worker has masked.

use drigs_core::model::{EndReason, Ending};

const MAX_CHARS: usize = 200;
/// How programs report a missing file, in lower case.
const MISSING: &str = "no such file|notfound|not found|not exist|n't exist|no module named|not a directory|not a file|\
    cannot find|can't find|couldn't find|could not find|unable to find|cannot open|can't open|could not open|unable to open|failed to open";
/// The other marks of an error, in lower case.
const MARKS: &str = "error:|error]|fatal:|permission denied|segmentation fault";

/// Puts the program's last error at the start of the message, unless the message already quotes it.
pub fn put_first(ending: &mut Ending) {
    let has_failed = matches!(ending.reason, EndReason::Exit | EndReason::OutOfMemoryGpu)
        && ending.exit_code.is_some();
    let error = ending.tail.as_ref().filter(|_| has_failed).and_then(|it| find(&it.text));
    let Some(error) = error else { return };
    let start = String::from_iter(error.chars().take(MAX_CHARS));
    if !ending.message.as_ref().is_some_and(|it| it.contains(&start)) {
        let headline = if start == error { start } else { start + "…" };
        let rest = ending.message.replace(headline);
        rest.iter().for_each(|it| ending.append_message(it));
    }
}

/// Returns the last line if it reports an error, and otherwise the last exception. Any other error may have been handled.
pub fn find(output: &str) -> Option<String> {
    let lines = output.lines().map(visible).filter(|line| {
        !line.trim().is_empty() && !line.starts_with("drigs:") && !line.starts_with("srun:")
    });
    let (mut exception, mut last_line) = (None, None);
    let (mut in_traceback, mut is_ignored) = (false, false);
    for line in lines {
        let text = line.trim();
        is_ignored |= text.starts_with("Exception ignored");
        in_traceback |= text.starts_with("File \"");
        let ends_traceback = in_traceback && !line.starts_with(' ');
        let Some(name) = exception_name(text, ends_traceback) else {
            last_line = Some(text.to_owned());
            continue;
        };
        // Launchers raise these after the process that had the error.
        let is_echo =
            name == "ChildFailedError" || (name == "CalledProcessError" && exception.is_some());
        if !is_ignored && !is_echo {
            exception = Some(text.to_owned());
        }
        (last_line, in_traceback, is_ignored) = (None, false, false);
    }
    last_line.filter(|it| reports_error(it)).or(exception)
}

/// Whether `line` says that a file is missing.
pub fn reports_missing(line: &str) -> bool {
    let line = line.to_lowercase();
    MISSING.split('|').any(|it| line.contains(it))
}

fn reports_error(line: &str) -> bool {
    let lower = line.to_lowercase();
    let has_mark = |mark| lower.split_once(mark).is_some_and(|(_, rest)| !is_measurement(rest));
    !lower.contains("warning") && (reports_missing(line) || MARKS.split('|').any(has_mark))
}

/// Returns the class of a line such as `json.JSONDecodeError: text`. At the end of a traceback, a class can have any name.
fn exception_name(line: &str, ends_traceback: bool) -> Option<&str> {
    let (path, text) = line.split_once(':').unwrap_or((line, ""));
    let name = path.rsplit('.').next()?;
    let is_class = name.starts_with(char::is_uppercase)
        && path.chars().all(|it| it.is_alphanumeric() || "._".contains(it));
    let is_usual = name != "Error" && (name.ends_with("Error") || name.ends_with("Exception"));
    (is_class && (ends_traceback || (is_usual && !is_measurement(text)))).then_some(name)
}

/// Whether `text` starts with a number, as it does after `test error:`.
fn is_measurement(text: &str) -> bool {
    let word = text.split_whitespace().next().unwrap_or_default();
    word.trim_end_matches(['%', ',']).parse::<f64>().is_ok()
}

/// Returns a line as a terminal shows it, without colours and without PyTorch's prefix `[rank0]: `.
fn visible(line: &str) -> String {
    let mut parts = line.trim_end().rsplit('\r').next().unwrap_or_default().split('\x1b');
    let first = parts.next();
    let after_codes = parts.filter_map(|it| Some(it.split_once(char::is_alphabetic)?.1));
    let text =
        String::from_iter(first.into_iter().chain(after_codes)).replace(char::is_control, " ");
    let unprefixed = text.strip_prefix("[rank").and_then(|it| it.split_once("]: "));
    unprefixed.map_or(text.as_str(), |(_, rest)| rest).to_owned()
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use drigs_core::model::{Bytes, Tail, Timestamp};
    use drigs_core::state::testing::property_config;

    pub const TRACEBACK: &str = "Traceback (most recent call last):\n  File \"train.py\", line 1, in <module>\n    print(results[1])\n";
    const ERROR: &str = "IndexError: list index out of range";

    pub fn failure(output: &str) -> Ending {
        let tail = Tail { text: output.to_owned(), of: Bytes(output.len() as u64), rank: None };
        let ending = Ending::new(EndReason::Exit, Timestamp(0));
        Ending { exit_code: Some(1), tail: Some(Box::new(tail)), ..ending }
    }

    fn message(mut ending: Ending) -> Option<String> {
        put_first(&mut ending);
        ending.message
    }

    /// Kitware/dive#1775 and mattrobinsonsre/terrapod#1631: a failure showed only its exit code.
    #[test]
    fn finds_the_errors_of_common_programs() {
        for line in [
            ERROR,
            "cat: corpus/a: No such file or directory",
            "sh: 1: trian: not found",
            "train.py: error: unrecognized arguments: --rate",
            "Error: Unsupported argument",
            "fatal: not a git repository",
            "[2026-01-31 12:00:00][ERROR] the loss is NaN",
        ] {
            assert_eq!(find(&format!("epoch 1\n{line}\n\n")).as_deref(), Some(line));
        }
        for line in ["KeyError: 3", "StopIteration", "__main__.NoData: empty", "AssertionError"] {
            assert_eq!(find(&format!("{TRACEBACK}{line}\nbye\n")).as_deref(), Some(line));
        }
        let decorated = "50%\r[rank1]: \x1b[1;35mIndexError\x1b[0m: list index out of range\r\n";
        assert_eq!(find(decorated).as_deref(), Some(ERROR));
    }

    /// Facico/Chinese-Vicuna#113 and MoonLadderStudios/MoonMind#2171: a wrapper's error hid the cause.
    #[test]
    fn later_noise_does_not_replace_the_error() {
        let child_failed = format!(
            "{TRACEBACK}torch.distributed.elastic.multiprocessing.errors.ChildFailedError: \n====\n"
        );
        for noise in [
            &child_failed,
            &format!(
                "{TRACEBACK}subprocess.CalledProcessError: Command 'python' returned non-zero exit status 1.\n"
            ),
            &format!(
                "Exception ignored in: <function Loader.__del__>\n{TRACEBACK}AttributeError: no attribute 'close'\n"
            ),
            "wandb: Find logs at: wandb/run-1/logs\n",
            "srun: error: gpu1: task 0: Exited with exit code 1\n",
            "drigs: the results file was not found\n",
        ] {
            assert_eq!(
                find(&format!("{TRACEBACK}{ERROR}\n{noise}")).as_deref(),
                Some(ERROR),
                "{noise}"
            );
        }
        assert_eq!(find(&child_failed), None);
    }

    /// mattrobinsonsre/terrapod#1632: an error after which the program carried on is not the cause.
    #[test]
    fn ordinary_output_is_no_error() {
        for output in [
            "",
            "loss is NaN",
            "test error: 3.5%",
            "Error: 0.12",
            "ValidationError: 0.3",
            "0 errors",
            "warning: config.yaml not found",
            "error: cannot connect, retrying\nconnected",
            "    raise ValueError(text)",
        ] {
            assert_eq!(find(output), None, "{output}");
        }
    }

    #[test]
    fn the_error_comes_first_and_once() {
        let with =
            |text: &str, output| message(Ending { message: Some(text.into()), ..failure(output) });
        assert_eq!(with("rank 1 failed", ERROR), Some(format!("{ERROR}; rank 1 failed")));
        let quoted = "a host memory allocation failed: MemoryError";
        assert_eq!(with(quoted, "MemoryError").as_deref(), Some(quoted));
        // Parallels/rq-dashboard#116: a job that had not failed showed an error.
        for reason in
            [EndReason::Success, EndReason::Timeout, EndReason::User, EndReason::Preempted]
        {
            assert_eq!(message(Ending { reason, ..failure(ERROR) }), None);
        }
        assert_eq!(message(Ending { exit_code: None, ..failure(ERROR) }), None);
    }

    proptest! {
        #![proptest_config(property_config("last_error", 64))]

        /// InfraBox/infrabox#254: the message was a whole stack trace.
        #[test]
        fn a_final_exception_is_one_short_line(before in "(?s).{0,100}", text in "[^\r\n]{0,300}") {
            let message = message(failure(&format!("{before}\n{TRACEBACK}ValueError: {text}"))).unwrap();
            prop_assert!(message.starts_with("ValueError:"));
            prop_assert!(message.chars().count() <= MAX_CHARS + 1 && !message.contains(char::is_control));
        }
    }
}
