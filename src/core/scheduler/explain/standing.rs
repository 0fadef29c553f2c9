//! Explains where the `fair-share` order puts a waiting job's queue and user.

use crate::scheduler::format::MAX_LISTED;
use crate::{
    model::{Job, QueueOrder, Standing, Timestamp, counted},
    scheduler::fair_share::standings,
    state::State,
};

/// Describes the fair-share rank and usage of the job's user, and of its queue if other queues compete with it. Returns no lines
/// unless the scheduling order is `fair-share`.
pub(super) fn describe(state: &State, job: &Job, now: Timestamp) -> Vec<String> {
    if state.policy().order != QueueOrder::FairShare {
        return Vec::new();
    }
    let (all, queue) = (standings(state, now), &job.spec.queue);
    let queues: Vec<&Standing> = all.queues.iter().collect();
    let users: Vec<&Standing> = all.users.iter().filter(|it| it.queue == *queue).collect();
    let own_queue = queues.iter().find(|it| it.queue == *queue).filter(|_| queues.len() > 1);
    let own_user = users.iter().find(|it| it.user.as_ref() == Some(&job.user));
    let among_queues = own_queue.map(|own| line(own, &queues, counted(queues.len(), "queue")));
    let group = format!("{} in queue `{queue}`", counted(users.len(), "user"));
    let among_users = own_user.map(|own| line(own, &users, group));
    let hint = format!(
        "past usage decays with a half-life of {}; `drigs share` shows all fair-share ranks",
        all.half_life
    );
    among_queues.into_iter().chain(among_users).chain([hint]).collect()
}

/// Formats the `drigs explain` line about the fair share of one queue or user. The line gives its rank, recent usage and target
/// share, and names the competitors that rank higher and have waiting jobs. `group` is the text that follows the rank, as in "rank
/// 2 of 3 queues".
fn line(own: &Standing, competitors: &[&Standing], group: String) -> String {
    let name = |it: &Standing| it.user.as_ref().map_or(it.queue.to_string(), ToString::to_string);
    let percent = |millionths: u32| f64::from(millionths) / 10_000.0;
    let mut text = format!(
        "fair share: `{}` has rank {} of {group}, with {:.0}% of the recent usage and a target of {:.0}%",
        name(own),
        own.rank,
        percent(own.usage),
        percent(own.target),
    );
    let ahead = competitors.iter().filter(|it| it.rank < own.rank && it.waiting_jobs > 0);
    let mut names: Vec<String> = ahead.map(|it| name(it)).collect();
    if names.len() > MAX_LISTED {
        let more = names.split_off(MAX_LISTED).len();
        names.push(format!("and {more} more"));
    }
    if !names.is_empty() {
        text += &format!(
            "; users or queues with waiting jobs and a better fair-share rank: {}",
            names.join(", ")
        );
    }
    text
}
