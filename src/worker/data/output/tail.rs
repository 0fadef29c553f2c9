//! Extracts the log tail that is reported with an attempt's result: the last lines of output, as a terminal would show them.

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
    let text = String::from_utf8_lossy(printed);
    let mut space = Tail::MAX_LEN;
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
    tail(lines.into_iter().rev().map(|line| line + "\n").collect())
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

    #[test]
    fn an_overlong_line_keeps_its_end() {
        let kept = text(&"äö".repeat(3000), 12_000).unwrap();
        assert!(kept.starts_with('…') && kept.ends_with("äö\n"), "{kept}");
        assert!(kept.len() <= Tail::MAX_LEN && kept.len() > Tail::MAX_LEN - 5, "{}", kept.len());
        let odd = extract(&[0xff, b'a', b'\n'], Bytes(3), None).unwrap();
        assert_eq!(odd.text, "\u{fffd}a\n");
    }
}
