//! Tells the directory from which a job was submitted from another one at the same path.

use serde::{Deserialize, Serialize};

use crate::model::{
    JobSpec,
    submit_context::{
        CONDA_PREFIX, DIRECTORY_ID, NEEDS_DIRECTORY, SHELL_VARIABLES, SUBMIT_DIR, VIRTUAL_ENV,
    },
};

/// A directory as one machine sees it. Text that the machine cannot provide is empty. `python/drigs/directory.py` writes the same JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectoryId {
    pub path: String,
    pub host: String,
    /// The start of a hash of `/etc/machine-id`. Cloned machines can share it.
    pub machine: String,
    pub boot: String,
    /// When the kernel started, in nanoseconds. Containers on one kernel share it, although LXC gives each its own `boot`.
    pub kernel: u64,
    pub storage: Storage,
    /// The device number, which means nothing on another machine.
    pub device: u64,
    pub inode: u64,
    /// The file handle, in hexadecimal. An NFS client's handle contains the one that the server's own file system gives.
    pub handle: String,
    /// The server and share of a network file system, as mounted.
    pub source: String,
    /// The time of the last change, in nanoseconds. No copy can be given it.
    pub changed: u64,
    pub is_writable: bool,
    /// Whether the submitter allows the job to run in a worker's own copy.
    pub allows_copies: bool,
    /// Whether this is the job's Python environment, because the job does not run in the submitter's directory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_environment: bool,
    /// The other directories from which Python imports, and which a worker must have too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub code: Vec<DirectoryId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Storage {
    /// A file system that only one machine can mount. A cloned disk has the same inodes, handles and times.
    #[default]
    Disk,
    /// tmpfs, or the mount point of an automounter.
    Memory,
    Network,
}

/// What a worker has at the path of a [`DirectoryId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DirectoryMatch {
    Same,
    /// A directory on the submitter's machine, which has restarted since.
    SameMachine,
    /// The submitter's directory, to which the submitter can write and the job's account cannot.
    ReadOnly,
    Copy,
    /// Nothing that the job's account can enter, or a file system that does not answer.
    Missing,
}

impl DirectoryId {
    /// Returns the recorded directory, if it is the one in which the job runs, or its Python environment.
    pub fn of(spec: &JobSpec) -> Option<DirectoryId> {
        let id: DirectoryId = serde_json::from_str(spec.env.get(DIRECTORY_ID)?).ok()?;
        if id.is_environment {
            let is_active =
                [VIRTUAL_ENV, CONDA_PREFIX].iter().any(|it| spec.env.get(*it) == Some(&id.path));
            return Some(id).filter(|_| is_active && !spec.uses_container());
        }
        let allows_copies = id.allows_copies || spec.working_dir.is_some();
        (spec.host_directory() == Some(&id.path)).then_some(DirectoryId { allows_copies, ..id })
    }

    /// Returns this identity without the times, which change with each new file.
    pub fn without_times(&self) -> DirectoryId {
        let code = self.code.iter().map(DirectoryId::without_times).collect();
        DirectoryId { changed: 0, code, ..self.clone() }
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a struct has a JSON form")
    }

    /// Compares the submitter's directory with the one that a worker has `found` at its path.
    pub fn compare(&self, found: &DirectoryId) -> DirectoryMatch {
        let is_same = self.is_same(found);
        let has_restarted = self.is_on_machine_of(found) && self.boot != found.boot;
        if !is_same && !has_restarted {
            DirectoryMatch::Copy
        } else if self.is_writable && !found.is_writable {
            DirectoryMatch::ReadOnly
        } else if is_same {
            DirectoryMatch::Same
        } else {
            DirectoryMatch::SameMachine
        }
    }

    fn is_same(&self, other: &DirectoryId) -> bool {
        let (a, b) = (&self.handle, &other.handle);
        let has_evidence = (!a.is_empty() && !b.is_empty() && (a.contains(b) || b.contains(a)))
            || is_known_and_equal(&self.source, &other.source)
            || (self.changed != 0 && self.changed == other.changed);
        let may_be_shared = self.storage != Storage::Disk || other.storage != Storage::Disk;
        self.inode == other.inode && (self.is_on_mount_of(other) || (may_be_shared && has_evidence))
    }

    /// Whether a worker that once had the submitter's directory still has it, or the one by which its owner has replaced it.
    /// Otherwise `found` is what an absent mount would hide.
    pub fn is_still(&self, found: &DirectoryId) -> bool {
        self.inode == found.inode || self.shares_file_system(found)
    }

    /// Whether `found` is on the file system of the submitter's directory, for a worker that once had that directory.
    pub fn shares_file_system(&self, found: &DirectoryId) -> bool {
        found.storage == Storage::Network
            || self.is_on_mount_of(found)
            || (self.is_on_machine_of(found) && self.device == found.device)
    }

    /// Whether both directories are local to one machine.
    pub fn is_on_machine_of(&self, other: &DirectoryId) -> bool {
        is_known_and_equal(&self.host, &other.host)
            && self.machine == other.machine
            && self.storage != Storage::Network
            && self.storage == other.storage
    }

    fn is_on_mount_of(&self, other: &DirectoryId) -> bool {
        let has_kernel = self.kernel != 0 && self.kernel == other.kernel;
        (has_kernel || is_known_and_equal(&self.boot, &other.boot)) && self.device == other.device
    }
}

fn is_known_and_equal(a: &str, b: &str) -> bool {
    !a.is_empty() && a == b
}

impl JobSpec {
    /// Returns the working directory of a job that brings none, and uses no container.
    pub fn host_directory(&self) -> Option<&String> {
        let has_own = self.has_files()
            || self.uses_container()
            || self.project().links_datasets()
            || self.has_empty_directory();
        self.working_dir.as_ref().or(self.env.get(SUBMIT_DIR)).filter(|_| !has_own)
    }

    /// Whether the job runs only on its [directory's workers](crate::model::Job::directory_workers).
    pub fn needs_directory(&self) -> bool {
        self.env.contains_key(NEEDS_DIRECTORY)
    }

    /// Removes and returns what clients and the leader add unasked from [`EXISTING_LABS`](crate::level::EXISTING_LABS) on.
    pub fn take_origin(&mut self) -> Vec<(String, String)> {
        let names = [DIRECTORY_ID, NEEDS_DIRECTORY, SHELL_VARIABLES];
        names.into_iter().filter_map(|name| self.env.remove_entry(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{DirectoryMatch::*, *};

    fn disk(host: &str) -> DirectoryId {
        DirectoryId {
            host: host.to_owned(),
            machine: String::from("cloned"),
            boot: format!("boot of {host}"),
            device: 2049,
            inode: 12,
            handle: String::from("0c000000a1b2c3d4"),
            changed: 1_000,
            is_writable: true,
            ..DirectoryId::default()
        }
    }

    /// The directory of `disk`, as an NFS client sees it after some changes.
    fn nfs(host: &str, changed: u64) -> DirectoryId {
        let handle = String::from("000000000c0000000040000014000100010177000c000000a1b2c3d40000");
        let source = format!("name-on-{host}:/export");
        DirectoryId { storage: Storage::Network, device: 57, handle, source, changed, ..disk(host) }
    }

    fn fuse(host: &str, source: &str, changed: u64) -> DirectoryId {
        DirectoryId { handle: String::new(), source: source.to_owned(), ..nfs(host, changed) }
    }

    #[test]
    fn only_the_directory_itself_is_the_same() {
        let other_handle = |it| DirectoryId { handle: String::from("0c00000099999999"), ..it };
        let restarted = |it| DirectoryId { boot: String::from("later"), ..it };
        let on_kernel = |kernel, it| DirectoryId { kernel, ..it };
        let cases = [
            ("one machine", disk("a"), disk("a"), Same),
            (
                "a worker in a container",
                disk("a"),
                DirectoryId { host: "c".into(), ..disk("a") },
                Same,
            ),
            ("another overlay", disk("a"), DirectoryId { device: 80, ..disk("a") }, Copy),
            ("a bind mount", disk("a"), DirectoryId { inode: 13, ..disk("a") }, Copy),
            ("two containers", on_kernel(7, disk("a")), on_kernel(7, disk("b")), Same),
            ("two kernels", on_kernel(7, disk("a")), on_kernel(8, disk("b")), Copy),
            ("a cloned disk", disk("a"), disk("b"), Copy),
            ("a restart", disk("a"), restarted(disk("a")), SameMachine),
            (
                "equal host names",
                disk("a"),
                DirectoryId { machine: "own".into(), ..restarted(disk("a")) },
                Copy,
            ),
            ("two clients", nfs("a", 2), nfs("b", 3), Same),
            ("the server and a client", disk("a"), nfs("b", 3), Same),
            ("an equal inode", other_handle(disk("a")), nfs("b", 3), Copy),
            ("one FUSE source", fuse("a", "s:/v", 2), fuse("b", "s:/v", 3), Same),
            ("two FUSE sources", fuse("a", "s:/v", 2), fuse("b", "t:/v", 3), Copy),
            ("an unchanged FUSE directory", disk("a"), fuse("b", "", 1_000), Same),
            ("FUSE without times", fuse("a", "", 0), fuse("b", "", 0), Copy),
        ];
        for (name, a, b, expected) in cases {
            assert_eq!([a.compare(&b), b.compare(&a)], [expected; 2], "{name}");
        }
    }

    #[test]
    fn a_job_needs_only_the_rights_that_its_submitter_has() {
        let read_only = DirectoryId { is_writable: false, ..nfs("b", 1) };
        assert_eq!(nfs("a", 1).compare(&read_only), ReadOnly);
        assert_eq!(read_only.compare(&read_only), Same);
        assert_eq!(read_only.compare(&nfs("a", 1)), Same);
    }

    #[test]
    fn a_replaced_directory_counts_but_one_below_an_absent_mount_does_not() {
        let replaced = |it| DirectoryId { inode: 99, ..it };
        let restarted = DirectoryId { boot: String::from("later"), ..disk("a") };
        assert!(disk("a").is_still(&replaced(restarted.clone())));
        assert!(disk("a").is_still(&replaced(nfs("b", 1))));
        assert!(!nfs("a", 1).is_still(&replaced(restarted)));
        assert!(!disk("a").is_still(&replaced(disk("b"))));
    }
}
