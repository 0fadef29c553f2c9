//! `--watch`: repeats a command at an interval.

use std::time::Duration;

use crate::{Failure, Session, code};

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Watch {
    /// Refresh every SECONDS [default: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", value_parser = interval)]
    watch: Option<f64>,
}

fn interval(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err(format!("`{text}` is not a number of seconds (0.1 or more)")),
    }
}

impl Watch {
    /// Runs a command once, or with `--watch` repeatedly until Ctrl-C. While watching, an unreachable cluster is reported and
    /// retried.
    pub async fn run(
        self,
        session: &mut Session<'_>,
        mut show: impl AsyncFnMut(&mut Session<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Some(seconds) = self.watch else { return show(session).await };
        session.screen.document.begin_stream();
        let repeat = async {
            loop {
                session.screen.clear = session.screen.width.is_some();
                match show(session).await {
                    Err(failure) if failure.is_unreachable() => {
                        if !failure.message.is_empty() {
                            session.screen.note(failure.message);
                        }
                    }
                    result => result?,
                }
                tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            }
        };
        tokio::select! {
            ended = repeat => ended,
            Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(code::INTERRUPTED)),
        }
    }
}
