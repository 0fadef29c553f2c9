//! Reads the resource limits and Unix groups of the running `drigs-worker.service`. Jobs inherit them from that service, so
//! checking the user's shell would give the wrong answer.

use std::{fs, os::unix::fs::MetadataExt as _};

use super::tool_output;

pub struct Service {
    pub pid: u32,
    pub uid: u32,
    groups: Vec<u32>,
}

impl Service {
    /// Finds the process of `drigs-worker.service`. Returns `None` if it is not running or is hidden from this user.
    pub fn find() -> Option<Service> {
        let arguments = ["show", "--value", "--property=MainPID", "drigs-worker.service"];
        let pid = tool_output("systemctl", &arguments).ok()?.trim().parse().ok()?;
        let status = drigs_client::proc::status(pid)?;
        let groups = [vec![status.rgid, status.egid, status.sgid, status.fgid], status.groups];
        Some(Service { pid, uid: status.ruid, groups: groups.concat() })
    }

    /// Returns whether a file's owner, group and permission bits let the worker service write to it.
    pub fn can_write(&self, file: &fs::Metadata) -> bool {
        let bit = if file.uid() == self.uid {
            0o200
        } else if self.groups.contains(&file.gid()) {
            0o020
        } else {
            0o002
        };
        self.uid == 0 || file.mode() & bit != 0
    }
}
