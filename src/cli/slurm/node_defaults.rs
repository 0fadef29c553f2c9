//! The default variables that the worker gives a job with steps, such as its network interface. They are right only on that node, so
//! `srun` and `sbatch` do not pass them on.

use crate::slurm::context::variable;
use drigs_client::api::step::NODE_DEFAULTS;
use drigs_core::model::submit_context::Variables;

/// Returns the defaults of the node on which this process runs. Outside a job with steps, there are none.
pub fn current() -> Variables {
    variable(NODE_DEFAULTS).and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default()
}

/// Removes the variables that still have this node's default value.
pub fn remove_from(env: &mut Variables) {
    let defaults = current();
    env.retain(|name, value| defaults.get(name) != Some(value));
}
