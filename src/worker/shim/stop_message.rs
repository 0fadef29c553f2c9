//! The last lines of a batch script's error file, which say why the job was stopped. Tools search for Slurm's wording.

use jiff::tz::TimeZone;

use crate::data::attempt_dir::{Exit, Intent, StopCause, Stopped};
use crate::data::settings::steps::JobLabel;
use drigs_core::model::{EndReason, Timestamp};

const PREFIX: &str = "slurmstepd: error:";

/// Returns the lines for a job that was told to stop `at` that time, or that lost a process to the OOM killer. Returns an empty
/// text for any other job.
pub fn text(label: &JobLabel, exit: &Exit, at: Timestamp, zone: &dyn Fn() -> TimeZone) -> String {
    let JobLabel { number, worker } = label;
    let Some(Stopped { cause, by }) = &exit.stopped else {
        return match exit.oom_killed {
            true => format!(
                "{PREFIX} Detected oom-kill event(s) in StepId={number}.batch. The kernel killed a process for lack of memory; request more with --mem.\n"
            ),
            false => String::new(),
        };
    };
    let (due_to, reason) = match cause {
        // The task may already run elsewhere, and write to the same file.
        StopCause::Intent(EndReason::NodeLost) => return String::new(),
        StopCause::Timeout => (" DUE TO TIME LIMIT", None),
        StopCause::Intent(EndReason::User) => ("", None),
        StopCause::Intent(EndReason::Preempted) if by == Intent::BY_REQUEUE => {
            (" DUE TO JOB REQUEUE", None)
        }
        StopCause::Intent(EndReason::Preempted) => (" DUE TO PREEMPTION", None),
        StopCause::LostContact | StopCause::Shutdown | StopCause::Intent(EndReason::GangFailed) => {
            (" DUE TO NODE FAILURE", None)
        }
        StopCause::Stall | StopCause::Intent(_) => ("", Some(by)),
    };
    let time = jiff::Timestamp::from_millisecond(at.0.cast_signed()).unwrap_or_default();
    let time = time.to_zoned_datetime(zone()).strftime("%Y-%m-%dT%H:%M:%S").to_string();
    let mut text =
        format!("{PREFIX} *** JOB {number} ON {worker} CANCELLED AT {time}{due_to} ***\n");
    text.extend(reason.map(|reason| format!("{PREFIX} *** REASON: {reason} ***\n")));
    text
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::data::attempt_dir::Ended;

    #[test]
    fn each_cause_has_slurms_words() {
        let label = JobLabel { number: 7, worker: String::from("n1") };
        let exit = Exit::at_once(Ended::Signal(15), Timestamp(0));
        let show = |exit: &Exit| text(&label, exit, Timestamp(61_000), &|| TimeZone::UTC);
        assert_eq!(show(&exit), "");
        assert!(show(&Exit { oom_killed: true, ..exit.clone() }).contains("oom-kill event"));
        let causes = [
            (StopCause::Timeout, ""),
            (StopCause::Intent(EndReason::User), ""),
            (StopCause::Intent(EndReason::Preempted), ""),
            (StopCause::Intent(EndReason::Preempted), Intent::BY_REQUEUE),
            (StopCause::Shutdown, ""),
            (StopCause::Intent(EndReason::NodeLost), ""),
            (StopCause::Intent(EndReason::Timeout), "its GPUs were idle"),
        ];
        let lines = causes.map(|(cause, by)| {
            show(&Exit { stopped: Some(Stopped { cause, by: by.to_owned() }), ..exit.clone() })
        });
        expect![[r#"
            slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 1970-01-01T00:01:01 DUE TO TIME LIMIT ***
            slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 1970-01-01T00:01:01 ***
            slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 1970-01-01T00:01:01 DUE TO PREEMPTION ***
            slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 1970-01-01T00:01:01 DUE TO JOB REQUEUE ***
            slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 1970-01-01T00:01:01 DUE TO NODE FAILURE ***
            slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 1970-01-01T00:01:01 ***
            slurmstepd: error: *** REASON: its GPUs were idle ***
        "#]]
        .assert_eq(&lines.concat());
    }
}
