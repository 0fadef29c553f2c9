//! Notices a `torchrun` that trains more than once, whichever program has started it. Its ranks' variables show that.

use std::sync::Arc;

use crate::system::process::{Environment, Process, Stat, descendants};
use drigs_client::spec::launchers;
use drigs_core::model::{Assignment, JobSpec};

/// What is needed to judge the launchers of one attempt.
#[derive(Clone)]
pub struct Check {
    spec: Arc<JobSpec>,
    nodes: u32,
    /// The `TORCHELASTIC_RUN_ID` of the ranks that DRIGS itself starts.
    own_run: String,
}

impl Check {
    /// Returns `None` if no launcher can be wrong, or if the submission has had a warning. Steps choose their own nodes.
    pub fn of(Assignment { attempt, spec, nodes, .. }: &Assignment) -> Option<Check> {
        let is_needed = spec.batch().steps.is_none()
            && launchers::running_warning(spec, *nodes, 1).is_some()
            && launchers::warning(spec).is_none();
        is_needed.then(|| Check { spec: spec.clone(), nodes: *nodes, own_run: attempt.to_string() })
    }

    /// Returns a warning if a process below `root` is a rank of a wrong launcher.
    pub fn run(&self, all: &[Stat], root: Process) -> Option<String> {
        let processes = descendants(all, &[root], Process::is_there).into_iter();
        let environments = processes.filter_map(|it| it.environment().ok());
        let mut connected = environments.filter_map(|it| connected_nodes(&it, &self.own_run));
        launchers::running_warning(&self.spec, self.nodes, connected.next()?)
    }
}

/// Returns the number of nodes of a rank with this environment, unless it is no rank or belongs to `own_run`.
fn connected_nodes(environment: &Environment, own_run: &str) -> Option<u32> {
    environment.get("TORCHELASTIC_RUN_ID").filter(|run| *run != own_run)?;
    environment.get("GROUP_WORLD_SIZE")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ranks_of_another_launcher_count() {
        let nodes =
            |text: &str| connected_nodes(&Environment(text.replace(' ', "\0").into()), "7.0.1");
        assert_eq!(nodes("A=1 GROUP_WORLD_SIZE=2 TORCHELASTIC_RUN_ID=none "), Some(2));
        assert_eq!(nodes("GROUP_WORLD_SIZE=1 TORCHELASTIC_RUN_ID=7.0.1 "), None);
        assert_eq!(nodes("GROUP_WORLD_SIZE=1 OLD_TORCHELASTIC_RUN_ID=none "), None);
    }
}
