//! Extracts the log tail that is reported with an attempt's result: the last lines of output, as a terminal would show them.

use drigs_client::last_error::{self, GAP};
use drigs_core::model::{Bytes, Tail};

/// How many bytes are read from the end of a job's output to find its last lines. Much more than is shown, because a progress bar
/// writes the same line many times.
pub const SCAN_BYTES: u64 = 16 << 10;
const ELLIPSIS: &str = "…";

/// Returns the last lines of a job's output, given its final bytes and its total length. Returns `None` if the output is empty.
pub fn extract(printed: &[u8], length: Bytes, rank: Option<u32>) -> Option<Tail> {
    let tail = |text: String| (!text.is_empty()).then_some(Tail { text, of: length, rank });
    let is_whole = printed.len() as u64 == length.0 && printed.len() <= Tail::MAX_LEN;
    if let (true, Ok(text)) = (is_whole, str::from_utf8(printed)) {
        return tail(text.to_owned());
    }
    tail(last_lines(&String::from_utf8_lossy(printed), Tail::MAX_LEN))
}

/// Like [`extract`], for a program that has failed. If later output, such as a launcher's report, has pushed the program's error
/// out of the last lines, they start with that error. They also say if an exception among them was handled.
pub fn extract_with_error(printed: &[u8], length: Bytes, rank: Option<u32>) -> Option<Tail> {
    let mut tail = extract(printed, length, rank)?;
    let text = String::from_utf8_lossy(printed);
    let error = last_error::quote(&text);
    if !tail.is_whole() && error != last_error::quote(&tail.text) {
        // One more character tells the leader that the error is cut.
        let start = error.map_or(format!("{GAP}\n"), |it| it.to_header(last_error::MAX_CHARS + 1));
        tail.text = format!("{start}{}", last_lines(&text, Tail::MAX_LEN - start.len()));
    }
    Some(tail)
}

/// Returns the last visible lines that fit in `space` bytes.
fn last_lines(text: &str, mut space: usize) -> String {
    let mut lines = Vec::new();
    for line in text.lines().rev().map(visible) {
        let length = line.len() + 1;
        if length > space {
            // If even the last line is too long, keep its end.
            lines.extend(lines.is_empty().then(|| end_of(line, space - 1)));
            break;
        }
        space -= length;
        lines.push(line.to_owned());
    }
    lines.into_iter().rev().map(|line| line + "\n").collect()
}

/// Returns the part of `line` after the last carriage return.
fn visible(line: &str) -> &str {
    line.trim_end_matches('\r').rsplit('\r').next().unwrap_or_default()
}

fn end_of(line: &str, space: usize) -> String {
    let from = line.len() + ELLIPSIS.len() - space;
    let (from, _) = line.char_indices().find(|(at, _)| *at >= from).unwrap_or_default();
    format!("{ELLIPSIS}{}", &line[from..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(printed: &str, length: u64) -> Option<String> {
        extract(printed.as_bytes(), Bytes(length), None).map(|tail| tail.text)
    }

    #[test]
    fn a_short_output_is_kept_as_it_is() {
        let printed = "50%\r100%\nbye";
        assert_eq!(text(printed, 12).as_deref(), Some(printed));
        assert!(extract(printed.as_bytes(), Bytes(12), None).unwrap().is_whole());
        assert_eq!(text("", 0), None);
    }

    #[test]
    fn a_long_output_keeps_its_last_visible_lines() {
        let bar: String = (0..300).map(|percent| format!("\repoch 1: {percent}")).collect();
        let printed = format!("begun\n{bar}\nloss 0.5\n");
        assert_eq!(text(&printed, 1 << 20).unwrap(), "begun\nepoch 1: 299\nloss 0.5\n");
        let lines: String = (0..1000).map(|number| format!("line {number}\n")).collect();
        let kept = text(&lines, lines.len() as u64).unwrap();
        assert!(kept.len() <= Tail::MAX_LEN && kept.len() > Tail::MAX_LEN - 10, "{}", kept.len());
        assert!(lines.ends_with(&kept) && kept.starts_with("line "), "{kept}");
    }

    /// Facico/Chinese-Vicuna#113: a launcher's report hid the cause.
    #[test]
    fn an_error_outlasts_any_amount_of_later_output_that_is_scanned() {
        let traceback = "Traceback (most recent call last):\n  File \"a.py\", line 1\n";
        for error in
            ["KeyError: 3", "__main__.NoData: empty", &format!("ValueError: {}", "𝄞".repeat(600))]
        {
            for lines in (0..1200).step_by(7) {
                let printed = format!("{traceback}{error}\n{}", "a report\n".repeat(lines));
                let length = Bytes(printed.len() as u64);
                let kept = extract_with_error(printed.as_bytes(), length, None).unwrap().text;
                let found = last_error::find(&kept).unwrap();
                assert!(error.starts_with(&found) && found.len() >= error.len().min(200), "{kept}");
                assert!(
                    kept.len() <= Tail::MAX_LEN && kept.ends_with(&printed[printed.len() - 9..])
                );
            }
        }
        let plain = "a report\n".repeat(1000);
        let (printed, length) = (plain.as_bytes(), Bytes(9000));
        assert_eq!(extract_with_error(printed, length, None), extract(printed, length, None));
    }

    #[test]
    fn the_last_lines_have_the_same_error_as_the_output() {
        let kept = |printed: String| {
            let length = Bytes(printed.len() as u64);
            last_error::quote(&extract_with_error(printed.as_bytes(), length, None).unwrap().text)
        };
        let ranks = format!(
            "[rank1]:   File \"a.py\", line 1\n[rank1]: KeyError: 3\n{}[rank0]: RuntimeError: Connection closed by peer\n",
            "[rank0]:     step()\n".repeat(200)
        );
        let first = last_error::Quote { text: "KeyError: 3".into(), rank: Some(1) };
        assert_eq!(kept(ranks), Some(first));
        assert_eq!(kept(format!("OSError: a\n{}\n", "\r50%|#####     |".repeat(300))), None);
    }

    #[test]
    fn an_overlong_line_keeps_its_end() {
        let kept = text(&"äö".repeat(3000), 12_000).unwrap();
        assert!(kept.starts_with('…') && kept.ends_with("äö\n"), "{kept}");
        assert!(kept.len() <= Tail::MAX_LEN && kept.len() > Tail::MAX_LEN - 5, "{}", kept.len());
        let odd = extract(&[0xff, b'a', b'\n'], Bytes(3), None).unwrap();
        assert_eq!(odd.text, "\u{fffd}a\n");
    }
}
