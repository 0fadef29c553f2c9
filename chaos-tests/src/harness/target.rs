//! What the clients need of the cluster under test, however it was set up.

use std::{path::PathBuf, time::Duration};

use drigs_client::rpc::client::Client;

use super::{journal::Journal, progress::Progress, witness::Behavior};
use crate::history::Node;

pub trait Target: Send + Sync {
    fn journal(&self) -> &Journal;

    fn progress(&self) -> &Progress;

    /// Returns the id and address of each controller that clients may call now. The list is never empty.
    fn controllers(&self) -> Vec<(Node, String)>;

    /// # Errors
    /// Fails if an address is invalid.
    fn connect(&self, addresses: Vec<String>, deadline: Duration) -> anyhow::Result<Client>;

    /// Runs `drigs` as a client, and returns its stdout.
    ///
    /// # Errors
    /// Returns the command's stderr if it fails.
    fn run_drigs(&self, args: &[&str]) -> anyhow::Result<String>;

    /// Returns the command line of a witness job.
    fn witness(&self, behavior: Behavior) -> Vec<String>;

    /// Returns the controllers' data directories, each with a number that changes when its data is replaced.
    fn data_dirs(&self) -> Vec<(u64, PathBuf)>;

    /// Returns a client for all of [`Target::controllers`].
    ///
    /// # Errors
    /// Fails if an address is invalid.
    fn connect_to_all(&self, deadline: Duration) -> anyhow::Result<Client> {
        self.connect(self.controllers().into_iter().map(|(_, address)| address).collect(), deadline)
    }
}
