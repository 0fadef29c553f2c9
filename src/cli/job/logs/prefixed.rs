//! Prints the logs of several tasks, ranks or nodes, labelling each line with its source. On a terminal, progress bars are
//! redrawn below the complete lines.

use futures::{StreamExt as _, stream::BoxStream};

use crate::{Failure, Screen};
use drigs_client::api::{
    LogRequest,
    output::{Merger, Piece, Redraws},
};

/// Terminal height assumed when the terminal does not report its size.
const DEFAULT_ROWS: u16 = 24;

/// Prints merged logs, labelling each line with its task, rank or node. Returns the number of the attempt that was printed.
pub async fn print(
    mut pieces: BoxStream<'_, Piece>,
    request: &LogRequest,
    screen: &mut Screen<'_>,
) -> Result<u32, Failure> {
    let redraws = match (screen.width, request.follow) {
        (Some(_), _) => Redraws::InPlace,
        (None, true) => Redraws::AsLines,
        (None, false) => Redraws::Verbatim,
    };
    let mut merger = Merger::new(redraws, &screen.time_zone, request.times);
    let mut area = ProgressArea::default();
    let mut attempt = 0;
    while let Some((label, piece)) = pieces.next().await {
        let chunk = piece.transpose()?;
        attempt = attempt.max(chunk.as_ref().map_or(0, |chunk| chunk.attempt.number));
        let complete = merger.push(&label, chunk);
        let unfinished = if request.follow { merger.unfinished() } else { Vec::new() };
        screen.write(&area.redraw(&complete, unfinished))?;
    }
    Ok(attempt)
}

/// The terminal rows at the bottom of the output that show unfinished lines, such as progress bars.
#[derive(Default)]
struct ProgressArea {
    rows: usize,
}

impl ProgressArea {
    /// Returns the terminal output that erases the progress bars, prints the newly completed lines, and redraws the bars below
    /// them.
    fn redraw(&mut self, complete: &[u8], mut unfinished: Vec<String>) -> Vec<u8> {
        let mut bytes = match self.rows {
            0 => Vec::new(),
            rows => format!("\r\x1b[{rows}A\x1b[J").into_bytes(),
        };
        bytes.extend_from_slice(complete);
        if !unfinished.is_empty() {
            // The cursor cannot return to rows that have scrolled off the screen.
            let height = crossterm::terminal::window_size()
                .map(|size| size.rows)
                .ok()
                .filter(|rows| *rows > 2);
            let max_rows = usize::from(height.unwrap_or(DEFAULT_ROWS) - 2);
            if unfinished.len() > max_rows {
                let hidden = unfinished.split_off(max_rows).len();
                unfinished.push(format!("({hidden} more)"));
            }
            // With wrapping turned off, each line takes exactly one row.
            bytes.extend(
                format!("\x1b[?7l{}\x1b[0m\x1b[?7h\n", unfinished.join("\x1b[0m\n")).into_bytes(),
            );
        }
        self.rows = unfinished.len();
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_lines_are_printed_above_the_progress_bars() {
        let mut area = ProgressArea::default();
        let bars = vec![String::from("[0] 1%"), String::from("[1] 2%")];
        assert_eq!(area.redraw(b"a\n", bars), b"a\n\x1b[?7l[0] 1%\x1b[0m\n[1] 2%\x1b[0m\x1b[?7h\n");
        assert_eq!(area.redraw(b"b\n", Vec::new()), b"\r\x1b[2A\x1b[Jb\n");
        assert_eq!(area.redraw(b"c\n", Vec::new()), b"c\n");
    }
}
