//! The part of a terminal's behaviour that progress bars rely on: carriage return, backspace and cursor up.

/// Maximum line length in bytes. Longer lines are wrapped, so that output without line breaks cannot exhaust memory.
const MAX_LINE_BYTES: usize = 1 << 20;
/// Maximum number of lines that stay editable, which limits how far the terminal cursor can move up.
const MAX_OPEN_LINES: usize = 64;
const MAX_ESCAPE_BYTES: usize = 64;

/// Splits a job's output into lines as a terminal would show them. Holds back the lines that later output can still overwrite:
/// the cursor's line and those below it.
#[derive(Debug)]
pub struct TerminalLines {
    lines: Vec<Vec<u8>>,
    cursor: usize,
    /// Whether the next text replaces the current line, as after a carriage return, instead of being appended to it.
    overwrites: bool,
    /// The bytes read so far of an ANSI escape sequence that has not ended yet.
    escape: Vec<u8>,
}

impl Default for TerminalLines {
    fn default() -> Self {
        TerminalLines { lines: vec![Vec::new()], cursor: 0, overwrites: false, escape: Vec::new() }
    }
}

impl TerminalLines {
    /// Interprets `bytes` and returns the lines that are now complete, without their line ends. Colour codes are kept.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        for &byte in bytes {
            if byte.is_ascii_control() {
                self.escape.clear();
            }
            match byte {
                b'\n' => self.line_feed(),
                b'\r' => self.overwrites = true,
                b'\x08' => self.backspace(),
                b'\x1b' => self.escape.push(byte),
                _ if self.escape.is_empty() => self.write(&[byte]),
                _ => self.continue_escape(byte),
            }
        }
        self.lines.drain(..std::mem::take(&mut self.cursor)).collect()
    }

    /// Returns the lines that later output can still overwrite, except blank ones.
    pub fn unfinished(&self) -> impl Iterator<Item = &[u8]> {
        self.lines.iter().map(Vec::as_slice).filter(|line| !line.trim_ascii().is_empty())
    }

    fn write(&mut self, bytes: &[u8]) {
        if self.lines[self.cursor].len() >= MAX_LINE_BYTES {
            self.line_feed();
        }
        if std::mem::take(&mut self.overwrites) {
            self.lines[self.cursor].clear();
        }
        self.lines[self.cursor].extend_from_slice(bytes);
    }

    fn line_feed(&mut self) {
        self.cursor += 1;
        self.overwrites = true;
        if self.cursor == self.lines.len() {
            self.lines.push(Vec::new());
        }
    }

    fn backspace(&mut self) {
        let is_continuation_byte = |byte: u8| byte & 0xc0 == 0x80;
        while self.lines[self.cursor].pop().is_some_and(is_continuation_byte) {}
    }

    fn continue_escape(&mut self, byte: u8) {
        self.escape.push(byte);
        let escape = std::mem::take(&mut self.escape);
        match &escape[1..] {
            [b'[', count @ .., b'A'] => {
                self.cursor_up(String::from_utf8_lossy(count).parse().unwrap_or(1))
            }
            [b'[', .., b'm'] => self.write(&escape),
            [b'[', .., b'G'] => self.overwrites = true,
            // Other control sequences would disturb the lines of other ranks.
            [b'[', .., b'@'..=b'~'] => {}
            [b'[', ..] if escape.len() < MAX_ESCAPE_BYTES => self.escape = escape,
            _ => self.write(&escape),
        }
    }

    fn cursor_up(&mut self, count: usize) {
        let open_lines = self.lines.len() - self.cursor;
        for _ in 0..count.min(MAX_OPEN_LINES.saturating_sub(open_lines)) {
            match self.cursor {
                // The line above was already returned as complete.
                0 => self.lines.insert(0, Vec::new()),
                _ => self.cursor -= 1,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bars_replace_their_lines() {
        let cases: &[(&[&str], &str, &str)] = &[
            (&["a\r", "\nb"], "a", "b"),
            (&["\r1%", "\r2", "%"], "", "2%"),
            (&["1%\r2%\r"], "", "2%"),
            (&["\r1%\r  \r"], "", ""),
            (&["a█\x08b"], "", "ab"),
            (&["\x1b[2K\x1b[3", "1mred\n"], "\x1b[31mred", ""),
            (
                &["\router 1", "\n\rinner 1\x1b[A", "\n\rinner 2\x1b[A\router 2"],
                "",
                "outer 2|inner 2",
            ),
        ];
        for (chunks, complete, unfinished) in cases {
            let mut terminal = TerminalLines::default();
            let lines: Vec<_> =
                chunks.iter().flat_map(|chunk| terminal.push(chunk.as_bytes())).collect();
            assert_eq!(lines.join(&b'|'), complete.as_bytes(), "{chunks:?}");
            assert_eq!(
                terminal.unfinished().collect::<Vec<_>>().join(&b'|'),
                unfinished.as_bytes(),
                "{chunks:?}"
            );
        }
    }
}
