//! The file with which `drigs leave` asks the running worker to store the output files that it keeps.

use std::{fs, io, path::Path};

const FILE: &str = "handover";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Requested,
    Running,
    /// The files of this many attempts could not be stored.
    Done {
        failed: u64,
    },
}

impl Status {
    /// Returns `None` if nothing is requested of the worker with the data directory `dir`.
    pub fn read(dir: &Path) -> Option<Status> {
        match fs::read_link(dir.join(FILE)).ok()?.to_str()? {
            "requested" => Some(Status::Requested),
            "running" => Some(Status::Running),
            failed => Some(Status::Done { failed: failed.parse().ok()? }),
        }
    }

    /// The file is a symbolic link, which needs no free block.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn write(self, dir: &Path) -> io::Result<()> {
        let text = match self {
            Status::Requested => String::from("requested"),
            Status::Running => String::from("running"),
            Status::Done { failed } => failed.to_string(),
        };
        let draft = dir.join(format!("{FILE}.new"));
        let _ = fs::remove_file(&draft);
        std::os::unix::fs::symlink(text, &draft).and_then(|()| fs::rename(draft, dir.join(FILE)))
    }

    pub fn clear(dir: &Path) {
        let _ = fs::remove_file(dir.join(FILE));
    }
}
