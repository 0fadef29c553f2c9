//! The context in which a command runs.

use crate::{Failure, Screen, context::connect::Connection};
use drigs_client::api::{Api, Consistency, TaskFilter, TaskView, offline::Offline};
use drigs_client::doctor::Doctor;
use drigs_client::rpc::client::Client;
use drigs_core::model::{TaskId, UserName};

/// The API client, output streams and settings that every command uses.
pub struct Session<'a> {
    pub api: &'a dyn Api,
    /// Creates a client for one controller address, which need not be a configured one.
    pub connect_to: &'a dyn Fn(String) -> Result<Box<dyn Api>, Failure>,
    pub screen: Screen<'a>,
    pub user: UserName,
    pub consistency: Consistency,
    /// Gives backup and recovery commands direct access to backup files and controller data directories. It needs no running
    /// cluster.
    pub offline: &'a dyn Offline,
    pub doctor: &'a dyn Doctor,
    /// The concrete network client that implements the `api` field, and its connection settings. `None` in tests with a fake API.
    pub remote: Option<(&'a Client, &'a Connection)>,
}

impl<'a> Session<'a> {
    pub fn client(&self) -> Result<&'a Client, Failure> {
        self.remote.map(|(client, _)| client).ok_or_else(not_connected)
    }

    pub fn connection(&self) -> Result<&'a Connection, Failure> {
        self.remote.map(|(_, connection)| connection).ok_or_else(not_connected)
    }

    /// Fetches one task. Returns `None` if its job has no task with that index.
    pub async fn task(&self, id: TaskId) -> Result<Option<TaskView>, Failure> {
        Ok(self.api.tasks(TaskFilter::for_task(id), self.consistency).await?.tasks.pop())
    }
}

fn not_connected() -> Failure {
    Failure::failed("this command needs a connection to a cluster, but none was opened")
}
