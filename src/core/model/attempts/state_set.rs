//! Sets of task states, as used by filters.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{ParseIdError, TaskState};

const ALL: [TaskState; 8] = TaskState::ALL;
/// The states of a task that has not started.
const WAITING: [TaskState; 3] = [TaskState::Pending, TaskState::Queued, TaskState::Scheduled];

/// A set of task states, for filtering. Parsed from one state's name, or from `waiting`, which means pending, queued and
/// scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<TaskState>", into = "Vec<TaskState>")]
pub struct StateSet([bool; ALL.len()]);

impl StateSet {
    pub const ALL: StateSet = StateSet([true; ALL.len()]);

    pub fn contains(self, state: TaskState) -> bool {
        self.iter().any(|member| member == state)
    }

    pub fn iter(self) -> impl Iterator<Item = TaskState> {
        ALL.into_iter().zip(self.0).filter_map(|(state, is_member)| is_member.then_some(state))
    }
}

impl From<Vec<TaskState>> for StateSet {
    fn from(states: Vec<TaskState>) -> Self {
        StateSet(ALL.map(|state| states.contains(&state)))
    }
}

impl From<StateSet> for Vec<TaskState> {
    fn from(states: StateSet) -> Self {
        states.iter().collect()
    }
}

impl FromStr for StateSet {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        if text.eq_ignore_ascii_case("waiting") {
            return Ok(WAITING.to_vec().into());
        }
        let expected = "one of the states pending, queued, scheduled, running, recovering, completed, failed or cancelled; or waiting, which selects the first three";
        let state = text.parse().map_err(|error| ParseIdError { expected, ..error })?;
        Ok(vec![state].into())
    }
}

impl fmt::Display for StateSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(TaskState::as_str).collect::<Vec<_>>().join(", "))
    }
}
