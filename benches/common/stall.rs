//! A planted stall, which shows that a benchmark's figures include stalls.

use std::time::Duration;

use anyhow::ensure;
use rustix::process::{Pid, Signal, kill_process};

use super::{lab::Lab, latency::ms};

#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Stall {
    /// Suspend all controllers for this long during the measurement, and fail unless the figures show the stall
    #[arg(long, value_name = "MILLISECONDS")]
    plant_stall: Option<u64>,
}

impl Stall {
    pub fn is_planted(self) -> bool {
        self.plant_stall.is_some()
    }

    /// Suspends the running controllers after `delay`, and resumes them later. Returns immediately.
    pub fn plant(self, lab: &mut Lab, delay: Duration) -> anyhow::Result<()> {
        let Some(length) = self.plant_stall.map(Duration::from_millis) else { return Ok(()) };
        let mut pids = Vec::new();
        for id in lab.ids() {
            let controller = lab.controller(id)?;
            if controller.is_alive() {
                pids.extend(Pid::from_raw(controller.pid().try_into()?));
            }
        }
        std::thread::spawn(move || {
            for (pause, signal) in [(delay, Signal::STOP), (length, Signal::CONT)] {
                std::thread::sleep(pause);
                for pid in &pids {
                    // The benchmark may have killed this controller in the meantime.
                    let _ = kill_process(*pid, signal);
                }
            }
        });
        Ok(())
    }

    /// Fails if `reported` is below 90 % of the planted stall. Clients may be between two requests when the stall begins.
    pub fn check(self, reported: Duration) -> anyhow::Result<()> {
        let Some(planted) = self.plant_stall else { return Ok(()) };
        let summary =
            format!("a planted stall of {planted} ms was reported as {} ms", ms(reported));
        ensure!(reported >= Duration::from_millis(planted).mul_f64(0.9), "{summary}");
        println!("checked: {summary}");
        Ok(())
    }
}
