//! Escapes control characters in untrusted text. Otherwise a job name or message could change the terminal's title, erase lines
//! or forge output.

use std::borrow::Cow;

/// Escapes all control characters except newline and tab as `\uXXXX`.
pub fn sanitize(text: &str) -> Cow<'_, str> {
    sanitize_with_colours(text, false)
}

/// Escapes control characters like [`sanitize`], but keeps ANSI colour sequences if `colours` is set.
pub fn sanitize_with_colours(text: &str, colours: bool) -> Cow<'_, str> {
    let needs_escape = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut sanitized = String::with_capacity(text.len() + 16);
    let mut rest = text;
    while let Some(at) = rest.find(needs_escape) {
        sanitized.push_str(&rest[..at]);
        rest = &rest[at..];
        let colour = if colours { colour(rest) } else { "" };
        let length = match colour.len() {
            0 => rest.chars().next().map_or(0, |control| {
                // Use JSON's escape syntax, so that sanitized JSON stays valid.
                sanitized.push_str(&format!("\\u{:04x}", u32::from(control)));
                control.len_utf8()
            }),
            length => length,
        };
        sanitized.push_str(colour);
        rest = &rest[length..];
    }
    sanitized.push_str(rest);
    Cow::Owned(sanitized)
}

/// Returns the ANSI colour sequence (such as `ESC [ 1 ; 31 m`) at the start of `text`, or an empty string.
fn colour(text: &str) -> &str {
    let Some(numbers) = text.strip_prefix("\u{1b}[") else { return "" };
    match numbers.find(|c: char| !c.is_ascii_digit() && c != ';') {
        Some(end) if numbers[end..].starts_with('m') => &text[..end + 3],
        Some(_) | None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, plain: &str, coloured: &str) {
        assert_eq!(sanitize(text), plain);
        assert_eq!(sanitize_with_colours(text, true), coloured);
    }

    #[test]
    fn control_sequences_other_than_colours_are_escaped() {
        check("a\tb\nç", "a\tb\nç", "a\tb\nç");
        check("\u{1b}[1;31mred", r"\u001b[1;31mred", "\u{1b}[1;31mred");
        check("\u{1b}[2Jgone", r"\u001b[2Jgone", r"\u001b[2Jgone");
        check("\u{1b}]0;title\u{7}", r"\u001b]0;title\u0007", r"\u001b]0;title\u0007");
        check("over\rwritten\u{9b}2J", r"over\u000dwritten\u009b2J", r"over\u000dwritten\u009b2J");
        check("\u{1b}", r"\u001b", r"\u001b");
    }
}
