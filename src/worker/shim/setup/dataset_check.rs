//! Checks once on each worker that a dataset from a command or a path has the recorded names and sizes.

use std::fs;

use super::command::{SetupError, as_user, cannot};
use super::helper;
use crate::data::attempt_dir::{DataDir, remove_tree};
use crate::data::package_socket::Question;
use crate::data::settings::setup::LocalDataset;
use crate::system::{account::Account, sys::SingleThreaded};
use drigs_client::dataset_contents::Contents;
use drigs_core::model::{AttemptId, Dataset, PackageList};

/// The subdirectory of the data directory with an empty file for each dataset that has passed.
const CHECKED: &str = "checked-datasets";

pub struct Check<'a> {
    pub proof: &'a SingleThreaded,
    pub data: DataDir,
    pub attempt: AttemptId,
    /// The job's account, with whose rights the files are listed.
    pub account: Option<&'a Account>,
}

impl Check<'_> {
    /// `is_new` says whether the dataset's command has just run. Call it with the worker's rights.
    pub fn run(&self, local: &LocalDataset, is_new: bool) -> Result<(), SetupError> {
        let name = local.dataset.directory_name();
        let mark = self.data.root().join(CHECKED).join(&name);
        if is_new {
            let _ = fs::remove_file(&mark);
        }
        if local.dataset.tree().is_some() || mark.exists() {
            return Ok(());
        }
        let list = |reference: Option<&Contents>| {
            let read = || {
                Contents::read(&local.path, reference)
                    .map_err(|it| cannot("list", &local.path, &it))
            };
            as_user(self.proof, self.account, read)
        };
        let (mut recorded, mut own) = (self.ask(&name, None)?, None);
        if recorded.is_none() {
            own = Some(list(None)?);
            recorded = self.ask(&name, own.as_ref())?;
        }
        // This worker may not record them.
        let Some(recorded) = recorded else { return Ok(()) };
        let own = own.filter(|it| *it == recorded).map_or_else(|| list(Some(&recorded)), Ok)?;
        let Some(differences) = own.differences(&recorded) else {
            let _ = fs::create_dir_all(mark.with_file_name("")).and_then(|()| fs::write(&mark, ""));
            return Ok(());
        };
        // The next job tries the command again.
        local.entry.iter().filter(|_| is_new).for_each(|it| _ = remove_tree(it.path()));
        let message = format!(
            "the dataset {} differs here from its first copy: {differences}; restore those files, or create a new version",
            local.dataset.id
        );
        // Another worker may have the right directory, but its command would get the same files.
        Err(SetupError { is_final: local.entry.is_some(), ..message.into() })
    }

    fn ask(&self, name: &str, own: Option<&Contents>) -> Result<Option<Contents>, String> {
        let key = format!("{}{name}", Dataset::CONTENTS_KEY);
        let proposal = own.map(|it| PackageList {
            key: key.clone(),
            lines: vec![it.encode()],
            is_fallback: false,
        });
        let answer = helper::ask(&self.data, &Question { attempt: self.attempt, key, proposal })?;
        Ok(answer.list.and_then(|it| Contents::decode(it.lines.first()?)))
    }
}
