//! Catches the signals with which a user or a supervisor interrupts a command.

use std::{future::poll_fn, task::Poll};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::Failure;
use drigs_client::proc;

pub struct Signals(Vec<(u8, Signal)>);

impl Signals {
    /// Catches the given signals. They no longer end the process, even after this value is dropped.
    pub fn catch(numbers: &[i32]) -> Result<Signals, Failure> {
        let catch = |number: &i32| match signal(SignalKind::from_raw(*number)) {
            Ok(caught) => Ok((*number as u8, caught)),
            Err(error) => Err(Failure::failed(format!("cannot handle signal {number}: {error}"))),
        };
        numbers.iter().map(catch).collect::<Result<_, _>>().map(Signals)
    }

    /// Whether this process ignores a signal, as it does SIGHUP under `nohup`. Returns `None` on a system without `/proc`.
    pub fn is_ignored(number: i32) -> Option<bool> {
        Some(proc::has_signal(proc::status("self")?.sigign, number))
    }

    /// Waits for a signal and returns its number. Cancel safe.
    pub async fn next(&mut self) -> u8 {
        poll_fn(|context| {
            let mut signals = self.0.iter_mut();
            let ready = signals
                .find_map(|(number, it)| it.poll_recv(context).is_ready().then_some(*number));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Returns a failure with the exit code that a shell reports for a command killed by `signal`.
pub fn killed_by(signal: u8) -> Failure {
    Failure::quiet(128 + signal).with_reason("INTERRUPTED")
}
