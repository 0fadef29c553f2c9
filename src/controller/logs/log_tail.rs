//! Formats the last lines of output that are stored with an attempt's outcome. They are served when the worker is gone or has
//! deleted the output.

use drigs_client::api::{LogChunk, LogRequest, TargetRef};
use drigs_client::last_error::plain_line;
use drigs_core::model::{AttemptId, Bytes, EndReason, Ending, Tail};

/// Number of output lines that `drigs explain` shows for a failure.
const EXCERPT_LINES: usize = 5;

/// Builds a log response from the last lines of output that were saved with a task's result, for when the worker cannot supply the
/// log. If earlier output is missing, the response starts with a notice that includes `reason`, the explanation of why the worker
/// cannot supply it.
pub fn to_chunk(tail: &Tail, attempt: AttemptId, request: &LogRequest, reason: &str) -> LogChunk {
    let from = usize::try_from(request.from).unwrap_or(usize::MAX);
    let is_other = request.rank.is_some() && tail.rank.is_some() && tail.rank != request.rank;
    let text = match tail.rank.filter(|_| is_other) {
        Some(rank) => {
            format!("drigs: {reason}; only the last lines of rank {rank} are available\n")
        }
        None if tail.is_whole() => last_lines(tail.text.get(from..).unwrap_or_default(), request),
        None if request.from >= tail.of.0 => String::new(),
        None => format!(
            "drigs: {reason}; showing the last stored lines\n{}",
            last_lines(&tail.text, request)
        ),
    };
    LogChunk {
        attempt,
        offset: request.from,
        bytes: text.into_bytes(),
        dropped: 0,
        times: Vec::new(),
    }
}

/// Returns the last lines of a failed task's output, formatted for `drigs explain`.
pub fn excerpt(tail: &Tail, name: TargetRef) -> Vec<String> {
    let lines =
        Vec::from_iter(tail.text.lines().map(plain_line).filter(|it| !it.trim().is_empty()));
    let last = lines[lines.len().saturating_sub(EXCERPT_LINES)..].iter();
    let intro = format!("last lines of output (`drigs logs {name}` shows all):");
    std::iter::once(intro).chain(last.map(|line| format!("  {line}"))).collect()
}

/// If an attempt failed to start, returns the error message formatted as job output, so that `drigs logs` shows it.
pub fn start_error(attempt: AttemptId, ending: &Ending) -> Option<Tail> {
    let reason = ending.message.as_ref().filter(|_| ending.reason == EndReason::StartFailed)?;
    Some(notice(&format!("task {} could not be started: {reason}", attempt.task)))
}

/// Returns a complete log whose only line is this message from DRIGS.
pub fn notice(text: &str) -> Tail {
    let text = format!("drigs: {text}\n");
    Tail { of: Bytes(text.len() as u64), text, rank: None }
}

fn last_lines(text: &str, request: &LogRequest) -> String {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let wanted = request.tail.filter(|_| request.from == 0).unwrap_or(u64::MAX);
    let skipped = lines.len().saturating_sub(usize::try_from(wanted).unwrap_or(usize::MAX));
    lines[skipped..].concat()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn the_excerpt_has_the_last_visible_lines() {
        let text = String::from(
            "begun\nstep 1\nstep 2\n 10%\r 99%\nTraceback:\n\n  line 7\n\x1b[36mNo\x1b[0m!\n\x1b[?25h\n",
        );
        let tail = Tail { text, of: Bytes(5000), rank: None };
        expect![[r#"
            last lines of output (`drigs logs 12.3` shows all):
              step 2
               99%
              Traceback:
                line 7
              No!"#]]
        .assert_eq(&excerpt(&tail, "12.3".parse().unwrap()).join("\n"));
    }

    #[test]
    fn a_partial_tail_says_why_output_is_missing() {
        let whole = Tail { text: String::from("one\ntwo\n"), of: Bytes(8), rank: None };
        let cut = Tail { of: Bytes(5000), ..whole.clone() };
        let ranks = Tail { rank: Some(3), ..cut.clone() };
        let show = |tail: &Tail, rank, lines, from| {
            let task = "12.0".parse().unwrap();
            let request = LogRequest { rank, tail: lines, from, ..LogRequest::new(task) };
            let chunk = to_chunk(tail, AttemptId { task, number: 1 }, &request, "w7 is gone");
            String::from_utf8(chunk.bytes).unwrap()
        };
        let shown = [
            show(&whole, None, None, 0),
            show(&whole, None, Some(1), 0),
            show(&whole, None, None, 4),
            show(&whole, None, None, 8),
            show(&cut, None, None, 0),
            show(&cut, None, Some(1), 0),
            show(&cut, None, None, 5000),
            show(&ranks, Some(3), Some(1), 0),
            show(&ranks, Some(0), None, 0),
        ];
        expect![[r#"
            one
            two
            --
            two
            --
            two
            --
            --
            drigs: w7 is gone; showing the last stored lines
            one
            two
            --
            drigs: w7 is gone; showing the last stored lines
            two
            --
            --
            drigs: w7 is gone; showing the last stored lines
            two
            --
            drigs: w7 is gone; only the last lines of rank 3 are available
        "#]]
        .assert_eq(&shown.join("--\n"));
    }
}
