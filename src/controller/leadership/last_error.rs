//! Starts a failure's message with the program's own last error.

use drigs_client::last_error::{MAX_CHARS, find};
use drigs_core::model::{EndReason, Ending};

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
