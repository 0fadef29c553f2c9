//! Tasks, their attempts, and the reasons why they wait.

pub(super) mod allocation;
pub(super) mod assignment;
pub(super) mod attempt;
pub(super) mod explanation;
pub(super) mod failover;
pub(super) mod progress;
pub(super) mod quick_failures;
pub(super) mod refusal;
pub(super) mod results;
pub(super) mod room;
pub(super) mod stage;
pub(super) mod state_set;
pub(super) mod streaks;
