//! Measures the directories of finished attempts, and remembers the results, because a worker can have a hundred thousand of them.
//! Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use tracing::warn;

use super::{AttemptDir, given::loan::Loan, output_files, record::TMP_LINK};
use crate::system::env::TMPDIR_LINKS;
use crate::system::{env::JOB_USER, space::Amount, tree};
use drigs_core::model::{AttemptId, JobId, UserName};

/// The directory `finished/`.
#[derive(Debug)]
pub struct Archive {
    path: PathBuf,
    index: Mutex<Index>,
}

/// The directory of a finished attempt.
#[derive(Clone, Debug)]
pub struct Archived {
    pub dir: AttemptDir,
    /// How long the worker has been connected since the attempt ended.
    pub age: Duration,
    /// The directory last changes when the attempt ends, or just after that.
    pub modified: SystemTime,
    pub size: Amount,
    /// Whether it has [output files](output_files) to keep.
    pub has_output: bool,
    /// The size of what [`Archive::strip`] deletes.
    pub strippable: Amount,
    /// The user and the job whose output files these are.
    holder: Option<(UserName, JobId)>,
    /// The owner of its working directory.
    uid: u32,
}

/// The modification time and the [age](Archived::age) of each directory, by its name.
type Ages = BTreeMap<String, (SystemTime, Duration)>;

#[derive(Debug, Default)]
struct Index {
    entries: BTreeMap<String, Archived>,
    /// What the directories with output files take, even when they are stripped.
    held: BTreeMap<UserName, BTreeMap<JobId, Amount>>,
    by_uid: BTreeMap<u32, Amount>,
    /// Read on first use.
    ages: Option<Ages>,
    /// The time by which the ages have grown since they were saved.
    unsaved: Duration,
}

/// The file in the data directory with the [`Ages`].
const AGES: &str = "ages.json";
/// Each directory delays the next write of [`AGES`] by this much, which limits the writes of a large file.
const SAVE_DELAY: Duration = Duration::from_millis(30);

impl Archive {
    pub(super) fn new(path: PathBuf) -> Archive {
        Archive { path, index: Mutex::default() }
    }

    /// Reads the directory, and measures what is new in it. Skips the attempts that another thread deletes meanwhile.
    pub fn list(&self) -> io::Result<Vec<Archived>> {
        let (mut all, mut names) = (Vec::new(), BTreeSet::new());
        for entry in fs::read_dir(&self.path)? {
            let path = entry?.path();
            let Ok(modified) = fs::metadata(&path).and_then(|it| it.modified()) else { continue };
            let known = self.index().entries.get(&name_of(&path)).cloned();
            all.extend(known.filter(|it| it.modified == modified).or_else(|| self.measure(&path)));
            names.insert(name_of(&path));
        }
        let mut index = self.index();
        let unseen = index.entries.iter().filter(|(name, _)| !names.contains(*name));
        let gone = unseen.filter(|(_, it)| !it.dir.path().exists()).map(|(name, _)| name.clone());
        Vec::from_iter(gone).into_iter().for_each(|name| index.set(name, None));
        let ages = index.ages.get_or_insert_with(|| self.read_ages());
        for it in &mut all {
            // After a restore, another attempt can have the same name.
            let same = ages.get(&name_of(it.dir.path())).filter(|(at, _)| *at == it.modified);
            it.age = same.map_or(Duration::ZERO, |(_, age)| *age);
        }
        Ok(all)
    }

    /// Like [`Self::list`], but first adds `elapsed` to the ages of the attempts that the last call saw. The ages are kept in memory
    /// too, so they also grow on a full disk. If they are lost, they start again, which only keeps data longer.
    pub fn age_and_list(&self, elapsed: Duration) -> io::Result<Vec<Archived>> {
        let mut all = self.list()?;
        let mut index = self.index();
        let (known, mut ages) = (index.ages.take().unwrap_or_default(), Ages::new());
        for it in &mut all {
            let name = name_of(it.dir.path());
            let same = known.get(&name).filter(|(modified, _)| *modified == it.modified);
            it.age = same.map_or(Duration::ZERO, |(_, age)| age.saturating_add(elapsed));
            ages.insert(name, (it.modified, it.age));
        }
        index.unsaved += elapsed;
        let is_due = ages != known && index.unsaved >= SAVE_DELAY.mul_f64(ages.len() as f64);
        let json = is_due.then(|| serde_json::to_vec(&ages)).transpose();
        index.ages = Some(ages);
        if let Some(json) = json? {
            index.unsaved = Duration::ZERO;
            drop(index);
            let path = self.path.with_file_name(AGES);
            if let Err(error) = drigs_client::durable::replace(&path, &json, 0o600) {
                warn!(%error, "cannot save the ages of finished attempts");
            }
        }
        Ok(all)
    }

    /// Measures the attempt's directory at `path`, which is new or has changed. Returns `None` if it is gone.
    pub fn measure(&self, path: &Path) -> Option<Archived> {
        let (_held, archived) = (Loan::hold(path), Archived::read(path).ok());
        self.index().set(name_of(path), archived.clone());
        archived
    }

    /// Returns the size of an attempt's directory when it was last measured.
    pub fn size_of(&self, attempt: AttemptId) -> Amount {
        self.index().entries.get(&attempt.to_string()).map(|it| it.size).unwrap_or_default()
    }

    /// Returns the [age](Archived::age) of an attempt's directory when the ages last grew.
    pub fn age_of(&self, attempt: AttemptId) -> Duration {
        let mut index = self.index();
        let ages = index.ages.get_or_insert_with(|| self.read_ages());
        ages.get(&attempt.to_string()).map(|it| it.1).unwrap_or_default()
    }

    /// Returns the size of each account's directories.
    pub fn sizes(&self) -> BTreeMap<u32, Amount> {
        self.index().by_uid.clone()
    }

    /// Returns what the attempts with output files take, by user and job.
    pub fn held(&self) -> BTreeMap<UserName, BTreeMap<JobId, Amount>> {
        self.index().held.clone()
    }

    /// Deletes all but the output files from the attempt's own directories. Returns whether that has freed anything.
    pub fn strip(&self, archived: &Archived) -> bool {
        let _held = Loan::hold(archived.dir.path());
        match archived.has_output {
            true => output_files::delete_unchanged(&archived.dir),
            false => archived.dir.own_dirs().for_each(|it| _ = tree::remove(&it)),
        }
        self.measure(archived.dir.path()).is_none_or(|it| it.size != archived.size)
    }

    /// Deletes an attempt's directory. Only logs an error, so that one directory does not protect the others. Returns whether it is gone.
    pub fn remove(&self, path: &Path) -> bool {
        let _held = Loan::hold(path);
        remove_tmp(path);
        if let Err(error) = tree::remove(path) {
            warn!(path = %path.display(), %error, "cannot delete the directory of a finished attempt");
        }
        self.measure(path).is_none()
    }

    fn read_ages(&self) -> Ages {
        let path = self.path.with_file_name(AGES);
        let read = fs::read(&path).and_then(|it| Ok(serde_json::from_slice(&it)?));
        if let Some(error) = read.as_ref().err().filter(|it| it.kind() != io::ErrorKind::NotFound) {
            warn!(path = %path.display(), %error, "cannot read the ages of finished attempts; they start again");
        }
        read.unwrap_or_default()
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Deletes the `TMPDIR` of the ended attempt that has the directory `attempt`. After a failure, the next [`prune`](super::prune)
/// tries again.
pub(crate) fn remove_tmp(attempt: &Path) {
    let link = attempt.join(TMP_LINK);
    let Ok(path) = link.read_link() else { return };
    let alias = Path::new(TMPDIR_LINKS).join(path.file_name().unwrap_or_default());
    let removed =
        if alias.read_link().is_ok_and(|it| it == path) { tree::remove(&alias) } else { Ok(()) };
    if let Err(error) = tree::remove(&path).and(removed).and_then(|()| tree::remove(&link)) {
        warn!(path = %path.display(), %error, "cannot delete the TMPDIR of a finished attempt");
    }
}

impl Archived {
    fn read(path: &Path) -> io::Result<Archived> {
        let (dir, metadata) = (AttemptDir::at(path.to_owned()), fs::metadata(path)?);
        // A directory that cannot be measured must not keep the others from being deleted.
        let usage = |path: &Path| tree::usage(path).unwrap_or_default();
        let unchanged = output_files::unchanged_size(&dir);
        let mut strippable = unchanged.unwrap_or_default();
        if unchanged.is_none() {
            dir.own_dirs().for_each(|it| strippable += usage(&it));
        }
        let holder = unchanged.and_then(|_| {
            let user = dir.prepared().ok()?.launch.env.remove(JOB_USER)?;
            Some((UserName::new(user), name_of(path).parse::<AttemptId>().ok()?.task.job))
        });
        let uid = dir.files().metadata().map_or(metadata.uid(), |it| it.uid());
        let (age, modified, has_output) =
            (Duration::ZERO, metadata.modified()?, unchanged.is_some());
        Ok(Archived { size: usage(path), dir, age, modified, has_output, strippable, holder, uid })
    }

    /// Returns the size that remains after [`Archive::strip`].
    pub fn stripped_size(&self) -> Amount {
        self.size.less(self.strippable)
    }
}

impl Index {
    fn set(&mut self, name: String, new: Option<Archived>) {
        if let Some(old) = self.entries.remove(&name) {
            subtract(&mut self.by_uid, old.uid, old.size);
            if let Some((user, job)) = &old.holder
                && let Some(jobs) = self.held.get_mut(user)
            {
                subtract(jobs, *job, old.stripped_size());
                self.held.retain(|_, jobs| !jobs.is_empty());
            }
        }
        let Some(new) = new else { return };
        *self.by_uid.entry(new.uid).or_default() += new.size;
        if let Some((user, job)) = new.holder.clone() {
            *self.held.entry(user).or_default().entry(job).or_default() += new.stripped_size();
        }
        self.entries.insert(name, new);
    }
}

fn subtract<K: Ord>(totals: &mut BTreeMap<K, Amount>, key: K, amount: Amount) {
    let left = totals.remove(&key).unwrap_or_default().less(amount);
    totals.extend((!left.is_zero()).then_some((key, left)));
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
