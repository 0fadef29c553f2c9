//! Asks the person at the terminal. Every command that needs a confirmation asks through this module.

use std::io::{self, IsTerminal as _, Write as _};

/// Nobody can both see a question and answer it. The command must then change nothing.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("nothing was changed, because there is no terminal to ask at; pass --yes to confirm")]
pub struct NoTerminal;

/// Prints `question` on stderr, and returns the trimmed line from stdin. A failed read gives an empty answer. Blocks.
///
/// # Errors
/// Stdin or stderr is not a terminal.
pub fn ask(question: &str) -> Result<String, NoTerminal> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(NoTerminal);
    }
    writeln!(io::stderr(), "{question}").map_err(|_| NoTerminal)?;
    let answer = io::stdin().lines().next().and_then(Result::ok);
    Ok(answer.unwrap_or_default().trim().to_owned())
}
