//! Divides the restored output files of a job among its nodes. Everything here blocks.
//!
//! Every node gets all files, but each file is the output of only one: the node that wrote it, or node 0 if the attempt lacks that.
//! On the other nodes it is *foreign*, and counts as given. So an old copy never hides what the writer has changed or deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::data::attempt_dir::{AttemptDir, create_private, given::GivenFiles};
use crate::data::checkpoint_dir::listing::Version;

const FILE: &str = "shares.json";

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    foreign: Vec<OsString>,
    /// The files that this node keeps for absent nodes.
    pub writers: Vec<(OsString, u32)>,
}

impl Shares {
    /// `writers` has the node that wrote each restored path.
    pub fn new(writers: BTreeMap<PathBuf, u32>, node: u32, nodes: u32) -> Shares {
        let mut shares = Shares::default();
        for (path, writer) in writers.into_iter().filter(|it| it.1 != node) {
            match node == 0 && writer >= nodes {
                true => shares.writers.push((path.into(), writer)),
                false => shares.foreign.push(path.into()),
            }
        }
        shares
    }

    pub fn read(dir: &AttemptDir) -> Shares {
        dir.read_record(FILE).unwrap_or_default()
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        if *self == Shares::default() {
            return Ok(());
        }
        create_private(&dir.join(FILE))?.write_all(&serde_json::to_vec(self)?)
    }

    pub fn foreign(&self) -> BTreeSet<PathBuf> {
        self.foreign.iter().map(PathBuf::from).collect()
    }

    /// Returns the foreign files and links that the attempt has left as they were.
    pub fn unchanged_foreign(dir: &AttemptDir) -> BTreeSet<PathBuf> {
        let mut paths = Shares::read(dir).foreign();
        if paths.is_empty() {
            return paths;
        }
        let given = GivenFiles::read(dir);
        paths.retain(|path| {
            let file = dir.files().join(path);
            rustix::fs::lstat(&file).is_ok_and(|stat| {
                let mut version = Version::of(&stat);
                version.target = file.read_link().ok().map(PathBuf::into);
                given.is_given(path, &version)
            })
        });
        paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_the_output_of_exactly_one_node() {
        let writers = BTreeMap::from_iter((0..3).map(|it| (PathBuf::from(it.to_string()), it)));
        for nodes in 1..5 {
            let all = Vec::from_iter((0..nodes).map(|it| Shares::new(writers.clone(), it, nodes)));
            for (path, writer) in &writers {
                let owners = (0..).zip(&all).filter(|it| !it.1.foreign().contains(path));
                let owner = if *writer < nodes { *writer } else { 0 };
                assert_eq!(Vec::from_iter(owners.map(|it| it.0)), [owner]);
                assert_eq!(all[0].writers.contains(&(path.into(), *writer)), *writer >= nodes);
            }
        }
    }
}
