//! Records which uploaded files a finished attempt has lent to a later one. Everything here blocks.
//!
//! The record has a random token, the upload's root, and then an entry for each lent path, with its modification time in place of an
//! identity. It is changed only in place. Whoever reads or deletes the attempt's files locks it.

use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::{self, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use super::entries::{DIRECTORY, RESTORED, encode_entries, set_times, walk};
use super::{GivenFiles, LOAN as FILE, LOAN_HEADER_BYTES as HEADER_BYTES, REWRITING};
use crate::data::attempt_dir::AttemptDir;
use crate::system::{files::create_private, tree::Next};
use drigs_core::model::BlobHash;

/// An attempt's open `loan` file. Its lock is released when this is dropped.
pub struct Loan(File);

/// What an attempt has lent.
#[derive(Default)]
pub struct Lent {
    /// The files and whole directories to move.
    pub tops: Vec<PathBuf>,
    /// Those, and everything below them.
    pub paths: Vec<PathBuf>,
    /// The directories among `paths`.
    pub dirs: Vec<PathBuf>,
    /// Whether `paths` covers everything that the attempt started with.
    pub is_all: bool,
}

impl Loan {
    /// Creates the record in the `draft` of an attempt's directory. Returns its token.
    pub fn offer(draft: &Path, upload: BlobHash) -> io::Result<u128> {
        let token: u128 = rand::random();
        let header = [&token.to_le_bytes()[..], &upload.0].concat();
        create_private(&draft.join(FILE))?.write_all(&header).map(|()| token)
    }

    pub fn exists(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    /// Keeps the files in the attempt's directory `dir` from being lent. Returns `None` if it has no record.
    pub fn hold(dir: &Path) -> Option<Loan> {
        let file = File::options().read(true).write(true).open(dir.join(FILE)).ok()?;
        file.lock_shared().ok().map(|()| Loan(file))
    }

    /// Locks the record for [`lend`](Self::lend). Fails with `WouldBlock` while it is held.
    pub fn take(dir: &Path, token: u128) -> io::Result<Loan> {
        let (file, mut found) =
            (File::options().read(true).write(true).open(dir.join(FILE))?, [0; 16]);
        file.try_lock()?;
        file.read_exact_at(&mut found, 0)?;
        // After a restore, another attempt can have the same name.
        (found == token.to_le_bytes()).then_some(Loan(file)).ok_or(io::ErrorKind::NotFound.into())
    }

    pub fn upload(&self) -> io::Result<BlobHash> {
        let mut root = BlobHash([0; 32]);
        self.0.read_exact_at(&mut root.0, 16).map(|()| root)
    }

    /// Records the files and directories as lent that are `wanted`, and that nothing has touched since they were given. The caller
    /// then moves them. Links stay, so that the paths of output files still resolve.
    pub fn lend(&self, dir: &AttemptDir, wanted: &dyn Fn(&Path) -> bool) -> io::Result<Lent> {
        let given = GivenFiles::read(dir);
        // The files could not be written back to a read-only directory.
        if !given.is_whole() || dir.files().symlink_metadata()?.mode() & 0o700 != 0o700 {
            return Ok(Lent::default());
        }
        let (mut untouched, mut mixed) = (HashMap::new(), HashSet::<PathBuf>::new());
        let mut stays = |path: &Path| {
            path.ancestors().take_while(|it| mixed.insert(it.to_path_buf())).for_each(drop)
        };
        walk(&dir.files(), &Default::default(), &mut |it| {
            let Some(path) = it.path else { return Next::Skip };
            let identity = it.identity(path);
            let is_given = given.identities.get(&identity) == Some(&false);
            if is_given
                && it.changed_at() <= given.given_at
                && !it.kind.is_symlink()
                && wanted(path)
            {
                untouched.insert(identity, it.modified_at().as_nanos() as u64);
            } else {
                stays(if it.kind.is_dir() { path } else { parent(path) });
            }
            if is_given { Next::Enter } else { Next::Skip }
        });
        let count = given.entries.len();
        // The walk leaves out what it cannot read.
        let (mut entries, rest): (Vec<_>, Vec<_>) = given
            .entries
            .into_iter()
            .partition(|it| it.flags & RESTORED == 0 && untouched.contains_key(&it.identity));
        rest.iter().for_each(|it| stays(parent(&it.path)));
        stays(Path::new(""));
        entries.retain(|it| it.flags & DIRECTORY == 0 || !mixed.contains(&it.path));
        entries.iter_mut().for_each(|it| it.identity = untouched[&it.identity]);
        // Otherwise a power cut could make the files look deleted by the job.
        let written = self.0.write_all_at(&encode_entries(&entries), HEADER_BYTES as u64);
        written.and_then(|()| self.0.sync_data()).inspect_err(|_| _ = self.clear())?;
        let dirs = entries.iter().filter(|it| it.flags & DIRECTORY != 0);
        let dirs = dirs.map(|it| it.path.clone()).collect();
        let paths = Vec::from_iter(entries.into_iter().map(|it| it.path));
        let tops = paths.iter().filter(|it| mixed.contains(parent(it))).cloned().collect();
        Ok(Lent { tops, is_all: paths.len() == count, paths, dirs })
    }

    /// Ends the loan, once all lent files are written again.
    pub fn settle(&self, dir: &AttemptDir) -> io::Result<()> {
        // After a power cut, a truncated file would count as output.
        rustix::fs::syncfs(&self.0)?;
        let _turn = REWRITING.lock();
        let (mut given, mut identities) = (GivenFiles::read(dir), HashMap::new());
        let time = |path: &Path| Some(UNIX_EPOCH + Duration::from_nanos(*given.lent.get(path)?));
        set_times(dir.path(), &time)?;
        walk(&dir.files(), &Default::default(), &mut |it| {
            let path = it.path.filter(|path| given.lent.contains_key(*path));
            identities.extend(path.map(|path| (path.to_owned(), it.identity(path))));
            Next::Enter
        });
        for entry in &mut given.entries {
            entry.identity = identities.get(&entry.path).copied().unwrap_or(entry.identity);
        }
        given.overwrite(dir).and_then(|()| self.clear())
    }

    fn clear(&self) -> io::Result<()> {
        self.0.set_len(HEADER_BYTES as u64)
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
