//! Notices a `torchrun` that trains more than once, whichever program has started it. Its ranks' variables show that.

use std::{fs, sync::Arc};

use crate::system::process::{Process, Stat, descendants};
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
        let environments = processes.filter_map(|it| fs::read(it.proc_dir().join("environ")).ok());
        let mut connected = environments.filter_map(|it| connected_nodes(&it, &self.own_run));
        launchers::running_warning(&self.spec, self.nodes, connected.next()?)
    }
}

/// Returns the number of nodes of a rank with this environment, unless it is no rank or belongs to `own_run`.
fn connected_nodes(environment: &[u8], own_run: &str) -> Option<u32> {
    let value = |name: &str| {
        let mut entries = environment.split(|byte| *byte == 0);
        str::from_utf8(entries.find_map(|it| it.strip_prefix(name.as_bytes()))?).ok()
    };
    value("TORCHELASTIC_RUN_ID=").filter(|run| *run != own_run)?;
    value("GROUP_WORLD_SIZE=")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ranks_of_another_launcher_count() {
        let nodes = |text: &str| connected_nodes(text.replace(' ', "\0").as_bytes(), "7.0.1");
        assert_eq!(nodes("A=1 GROUP_WORLD_SIZE=2 TORCHELASTIC_RUN_ID=none "), Some(2));
        assert_eq!(nodes("GROUP_WORLD_SIZE=1 TORCHELASTIC_RUN_ID=7.0.1 "), None);
        assert_eq!(nodes("GROUP_WORLD_SIZE=1 OLD_TORCHELASTIC_RUN_ID=none "), None);
    }
}
