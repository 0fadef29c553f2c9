//! Whose jobs a machine without root takes. They all run under one account, so by default it takes only one user's.

use anyhow::ensure;

use crate::{is_root, records::Settings};
use drigs_client::rpc::account::current_user;
use drigs_worker::system::env::LOGIN_OWNER;

const OWNER: &str = "DRIGS_OWNER";
const RUN_AS: &str = "DRIGS_RUN_AS";

/// Returns the only user whose jobs the machine takes, if its settings name one.
pub fn owner(settings: &Settings) -> Option<&String> {
    settings.worker_env.get(OWNER)
}

/// Gives a machine without root to the person who sets it up, unless its settings make another choice.
pub fn set_default(settings: &mut Settings) {
    if lacks_choice(settings) {
        settings.worker_env.insert(OWNER.to_owned(), default_owner(settings));
    }
}

/// Fails on a machine without root from an earlier release, which took everyone's jobs without being told to.
pub fn check_choice(settings: &Settings) -> anyhow::Result<()> {
    ensure!(
        !lacks_choice(settings),
        "{} has no root, so choose whose jobs it takes. Run there `drigs join --worker-env {OWNER}={}` for one user's, or `drigs join --worker-env {RUN_AS}=agent` for everyone's, which can then read that account's files",
        settings.name,
        default_owner(settings)
    );
    Ok(())
}

fn lacks_choice(settings: &Settings) -> bool {
    !is_root() && ![OWNER, RUN_AS].iter().any(|it| settings.worker_env.contains_key(*it))
}

fn default_owner(settings: &Settings) -> String {
    settings.worker_env.get(LOGIN_OWNER).cloned().unwrap_or_else(|| current_user().to_string())
}
