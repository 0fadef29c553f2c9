//! Reads a confidential value from standard input.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use rustix::termios::{OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

use crate::{Failure, code};

/// Reads all of standard input, or prompts for a line without echo if it is a terminal. Returns at most `limit` bytes.
pub fn read(prompt: &str, limit: u64) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut value = Zeroizing::new(Vec::new());
    let result = match io::stdin().is_terminal() {
        true => read_from_terminal(prompt, limit, &mut value),
        false => io::stdin().take(limit).read_to_end(&mut value).map(drop),
    };
    result.map(|()| value).map_err(|error| match error.kind() {
        io::ErrorKind::Interrupted => Failure::quiet(code::INTERRUPTED),
        _ => Failure::failed(format!("cannot read standard input: {error}")),
    })
}

/// Reads hidden input in raw mode. In the terminal's line mode, input is cut at 4 KiB, and Ctrl-C would leave the echo off.
fn read_from_terminal(prompt: &str, limit: u64, value: &mut Vec<u8>) -> io::Result<()> {
    let original = tcgetattr(io::stdin())?;
    let mut raw = original.clone();
    raw.make_raw();
    tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
    let _ = write!(io::stderr(), "{prompt} (hidden): ");
    let result = read_line(limit, value).and_then(|()| {
        // Consume the rest of a pasted text, which the shell would otherwise run. A pause of 0.1 s ends it.
        raw.special_codes[SpecialCodeIndex::VMIN] = 0;
        raw.special_codes[SpecialCodeIndex::VTIME] = 1;
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        let mut rest = Zeroizing::new(Vec::new());
        io::stdin().take(limit).read_to_end(&mut rest)?;
        match rest.trim_ascii() {
            [] => Ok(()),
            _ => {
                Err(io::Error::other("the prompt takes one line; for a secret with several lines, redirect standard input from a file"))
            }
        }
    });
    tcsetattr(io::stdin(), OptionalActions::Flush, &original)?;
    let _ = writeln!(io::stderr());
    result
}

fn read_line(limit: u64, line: &mut Vec<u8>) -> io::Result<()> {
    const CTRL_C: u8 = 3;
    const CTRL_D: u8 = 4;
    const BACKSPACE: u8 = 8;
    const CTRL_U: u8 = 21;
    const DELETE: u8 = 127;
    let is_utf8_continuation = |byte: u8| byte & 0xc0 == 0x80;
    for byte in io::stdin().lock().bytes() {
        match byte? {
            b'\r' | b'\n' | CTRL_D => return Ok(()),
            CTRL_C => break,
            CTRL_U => line.clear(),
            BACKSPACE | DELETE => while line.pop().is_some_and(is_utf8_continuation) {},
            byte if (line.len() as u64) < limit => line.push(byte),
            _ => {}
        }
    }
    Err(io::ErrorKind::Interrupted.into())
}
