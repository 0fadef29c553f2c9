//! The reasons for which a GPU waits for its driver. A delay is never a job's or a card's fault, and ends by itself.

use crate::system::clock::BootTime;
use drigs_core::model::Millis;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    pub cause: Cause,
    pub since: BootTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Starting,
    Slow,
    /// More VRAM is in use than before a job that has ended.
    Freeing,
    /// VRAM is in use, and the GPU has no process.
    Leak,
    Exiting,
}

/// After this time a delay is shown as a quarantine, so that someone looks into it, and no job waits for it any longer.
pub const MAX_DELAY: Millis = Millis::from_secs(120);
pub const NOT_RESPONDING: &str = "the NVIDIA driver is not responding";

impl Delay {
    /// Returns the reason for a quarantine, if the delay has lasted too long.
    pub fn overdue(self) -> Option<&'static str> {
        let reason = match self.cause {
            Cause::Starting | Cause::Slow => NOT_RESPONDING,
            // The VRAM may belong to a process that the driver does not list.
            Cause::Freeing => return None,
            Cause::Leak => "VRAM leak: memory is in use but belongs to no process",
            Cause::Exiting => "a killed process is hung on the GPU and does not exit",
        };
        (BootTime::now().since(self.since) > MAX_DELAY).then_some(reason)
    }
}

impl Cause {
    pub fn describe(self) -> &'static str {
        match self {
            Cause::Starting => {
                "the NVIDIA driver is starting; nvidia-persistenced would keep it ready"
            }
            Cause::Slow => "the NVIDIA driver is slow to respond",
            Cause::Freeing | Cause::Leak => {
                "the driver has not yet freed the VRAM of an ended process"
            }
            Cause::Exiting => "a killed process has not yet left the GPU",
        }
    }
}
