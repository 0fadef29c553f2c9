//! Structured logging to stderr, one line per event.

pub mod sanitize;
pub mod traces;

use std::io::{self, IsTerminal, Write};

use tracing_subscriber::EnvFilter;

/// Log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Log writer that escapes newlines and control characters, so that user-supplied fields cannot forge a log line or send terminal
/// commands. Each `write` call must contain one whole event.
struct SanitizingWriter<W> {
    to: W,
    colours: bool,
}

/// Prints a line to stderr. Unlike `eprintln!`, does not panic if stderr is full or closed.
pub fn print_stderr(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Starts logging to stderr. `DRIGS_LOG` sets the log filter in `tracing` syntax, such as `info` or `drigs=debug`.
pub fn init(format: LogFormat) {
    let filter = std::env::var("DRIGS_LOG")
        .ok()
        .and_then(|filter| EnvFilter::try_new(filter).ok())
        .unwrap_or_else(|| EnvFilter::new("info,openraft=error,tonic=warn,h2=warn,hyper=warn"));
    let colours = io::stderr().is_terminal();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || SanitizingWriter { to: io::stderr(), colours })
        .with_target(false)
        // Internal errors would go to `eprintln!`, which panics if stderr is full.
        .log_internal_errors(false)
        .with_ansi(colours);
    // Only the first `init` takes effect; tests start several roles in one process.
    let _ = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
}

impl<W: Write> Write for SanitizingWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = event.strip_suffix(b"\n").unwrap_or(event);
        let text = String::from_utf8_lossy(line);
        let sanitized = sanitize::sanitize_with_colours(&text, self.colours);
        if sanitized.len() == line.len() && !sanitized.contains('\n') {
            return self.to.write(event);
        }
        let end = &event[line.len()..];
        self.to.write_all(&[sanitized.replace('\n', "\\n").as_bytes(), end].concat())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing::info;

    use super::*;

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn field_values_cannot_forge_log_lines() {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(move || SanitizingWriter { to: writer.clone(), colours: false })
            .with_ansi(false)
            .without_time()
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            let name = "eve\r\n INFO changed who=cluster \u{1b}[2J";
            info!(%name, "not changed");
            info!("the next");
        });
        let text = String::from_utf8(buffer.0.lock().unwrap().clone()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert!(
            lines[0].contains(r"name=eve\u000d\n INFO changed who=cluster \u001b[2J"),
            "{text}"
        );
    }
}
