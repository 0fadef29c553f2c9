//! Returns cluster time to the voters' clocks after it has jumped ahead, and lists wrong clocks as problems.

use std::time::Duration;

use tracing::warn;

use crate::calls::replica::Replica;
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{Millis, Problem, ProblemKind, Timestamp};
use drigs_core::state::Command;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of checks in a row that must find cluster time ahead. They take longer than a reading of a clock is kept.
const CHECKS_NEEDED: u32 = 20;
const SYNCHRONIZE: &str = "run `sudo timedatectl set-ntp true`";

/// Runs on every controller, whose clock must follow the log.
pub async fn run(replica: Replica) {
    let mut checks = 0;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        follow(&replica);
        let to = replica.clock.earlier_time().filter(|to| returns_by_itself(&replica, *to));
        checks = if to.is_some() { checks + 1 } else { 0 };
        if checks >= CHECKS_NEEDED
            && replica.term().is_some()
            && let Err(error) = reset(&replica).await
        {
            warn!(%error, "cannot set cluster time back; retrying");
        }
    }
}

/// Sets cluster time back to the voters' clocks. Does nothing if they all agree with it.
pub async fn reset(replica: &Replica) -> Result<(), ApiError> {
    match replica.clock.earlier_time() {
        Some(to) => {
            let by = replica.clock.now().since(to);
            replica.propose(Command::SetTimeBack { to }).await?;
            follow(replica);
            warn!(%by, "cluster time was ahead of the voters' clocks, and is set back");
            Ok(())
        }
        None if replica.clock.skewed().is_empty() => Ok(()),
        None => {
            let message = format!(
                "the voters' clocks differ from each other; {SYNCHRONIZE} on their machines first"
            );
            Err(ApiError::new(ErrorKind::Conflict, message))
        }
    }
}

/// A lab lists the clocks of its machines by itself.
pub fn problems(replica: &Replica, is_lab: bool) -> Vec<Problem> {
    let now = replica.clock.now();
    let difference = |time: Timestamp| Millis::from_secs((now.0.abs_diff(time.0) + 500) / 1000);
    if let Some(to) = replica.clock.earlier_time() {
        let cause =
            format!("the cluster's time is {} ahead of the controllers' clocks", difference(to));
        let remedy = match returns_by_itself(replica, to) {
            true => String::from("wait a minute; the cluster then sets its time back"),
            false => format!(
                "if `date` is wrong on their machines, {SYNCHRONIZE} there; if it is right, run `drigs cluster reset-time`"
            ),
        };
        return vec![Problem::new(ProblemKind::Clock, cause, remedy)];
    }
    let of_controller = |(id, time)| {
        let side = if time > now { "ahead of" } else { "behind" };
        let cause = format!(
            "the clock of controller {id} is {} {side} the cluster's time",
            difference(time)
        );
        Problem::new(
            ProblemKind::Clock,
            cause,
            format!("{SYNCHRONIZE} on each machine whose `date` is wrong"),
        )
    };
    replica.clock.skewed().into_iter().filter(|_| !is_lab).map(of_controller).collect()
}

fn follow(replica: &Replica) {
    replica.raft.read(|state| replica.clock.follow(&state.counters));
}

fn returns_by_itself(replica: &Replica, to: Timestamp) -> bool {
    replica.raft.read(|state| {
        let counters = &state.counters;
        counters.time_shifts.explains(counters.now.since(to))
    })
}
