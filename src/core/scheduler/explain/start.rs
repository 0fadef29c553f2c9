//! Adds the estimated start to the explanation of a waiting job.

use crate::{
    model::{Explanation, StartBasis, Timestamp},
    scheduler::{
        simulation::MAX_PLACEMENTS,
        start_estimates::{Estimate, MAX_UNFINISHED, Unknown},
    },
};

/// Sets the start time and its basis, and says why if only a lower bound is known. `eligible_at` is the job's begin time or the end
/// of its retry delay. A time that has passed is left out.
pub(super) fn add(
    explanation: &mut Explanation,
    estimate: Option<Estimate>,
    eligible_at: Option<Timestamp>,
    now: Timestamp,
) {
    let (at, basis) = match estimate {
        Some(Estimate::At(at, basis)) if Some(at) >= eligible_at => (Some(at), basis),
        Some(Estimate::NotBefore(at, unknown)) => {
            explanation.lines.push(describe(unknown));
            (eligible_at.max(Some(at)), StartBasis::NotBefore)
        }
        Some(Estimate::At(..)) | None => (eligible_at, StartBasis::NotBefore),
    };
    explanation.earliest_start = at.filter(|at| *at > now);
    explanation.start_basis = explanation.earliest_start.map(|_| basis);
}

fn describe(unknown: Unknown) -> String {
    let cause = match unknown {
        Unknown::NoTimeLimit => String::from("it depends on jobs without a time limit (--time)"),
        Unknown::CutOff => format!(
            "estimates cover only the next {MAX_PLACEMENTS} tasks, one year, and one second of computing"
        ),
        Unknown::TooManyJobs => {
            format!("the cluster has more than {MAX_UNFINISHED} unfinished jobs and running tasks")
        }
        Unknown::NewJob => String::from("it is not estimated yet; ask again in a few seconds"),
    };
    format!("the start time is unknown: {cause}")
}
