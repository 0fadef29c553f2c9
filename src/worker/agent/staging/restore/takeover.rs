//! Lets a retry of a resumable job continue in the directory of an earlier attempt on this worker. Everything here blocks.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use crate::agent::staging::capture::look::{Look, list_output};
use crate::agent::staging::output::origin;
use crate::agent::staging::saves::signs::{End, Signs};
use crate::agent::staging::snapshots::scanner::Record;
use crate::agent::staging::{plan::Plan, user::WorkingDir};
use crate::data::attempt_dir::given::{self, GivenFiles, replay::Replay};
use crate::data::attempt_dir::{AttemptDir, DataDir, FILES, output_files};
use crate::data::{curves::history, own_names, results};
use crate::system::tree::{self, Next};
use drigs_client::{
    blob::{Dir, Origin},
    proc::boot_id,
};
use drigs_core::model::AttemptId;

/// The newest directory that an earlier attempt of the task has left here.
pub struct Earlier {
    pub attempt: AttemptId,
    pub origin: Origin,
    /// When its files last changed.
    pub changed_at: SystemTime,
    /// A file whose save was cut short. The directory is then kept, and not used.
    pub cut: Option<PathBuf>,
    /// Whether [`prepare`](Self::prepare) needs the upload and the inputs, because the setup must see some as they were.
    pub needs_upload: bool,
    /// The given paths that the job has changed, if the setup is replayed.
    changed: BTreeSet<PathBuf>,
    record: Record,
    data: DataDir,
}

impl Earlier {
    /// Returns the last attempt before `attempt` that has a working directory here.
    pub fn newest(data: &DataDir, attempt: AttemptId) -> Option<(AttemptId, AttemptDir)> {
        let mut all = (1..attempt.number).rev().map(|number| AttemptId { number, ..attempt });
        all.find_map(|id| Some((id, data.find(id).filter(|it| it.files().exists())?)))
    }

    /// `plan` is that of the new `attempt`.
    pub fn find(data: &DataDir, attempt: AttemptId, plan: &Plan) -> Option<Earlier> {
        let (attempt, dir) = Earlier::newest(data, attempt)?;
        let (old, given, exit) = (Plan::read(&dir).ok()??, GivenFiles::read(&dir), dir.exit()?);
        // The attempt may be from another cluster, or have only one node's files.
        if (&old.cluster, &old.account, old.nodes) != (&plan.cluster, &plan.account, 1)
            || !is_whole(&dir, &given)
        {
            return None;
        }
        let (top, mut look, mut record) =
            (WorkingDir::open(&dir.files(), Vec::new()).ok()?, Look::new(), Record::read(&dir));
        let listing = list_output(&top, &given).ok()?;
        let changed_at = listing.values().map(|it| it.changed.unsigned_abs()).max()?;
        look.add(Some(Path::new("")), top, listing);
        record.watch.observe(&look, false);
        let has_rebooted = dir.prepared().ok().map(|it| it.boot_id) != boot_id().ok();
        let end = if has_rebooted { End::Rebooted } else { End::of(&exit.to_ending()) };
        let cut = Signs { watch: &record.watch, look: &look, is_first_node: true }
            .cut_short(end)
            .map(Path::to_owned);
        let origin = origin::read(&dir, &old, &given, &look.listing);
        let changed =
            if plan.replays(&origin) { given.changed_in(&look.listing) } else { BTreeSet::new() };
        Some(Earlier {
            attempt,
            origin,
            needs_upload: given.has_setup_changes() || !changed.is_empty(),
            changed,
            changed_at: SystemTime::UNIX_EPOCH + Duration::from_nanos(changed_at),
            cut: record
                .cut
                .map(PathBuf::from)
                .or(cut.filter(|_| has_rebooted || !record.has_ended)),
            record: Record { watch: record.watch, has_stored: true, ..Record::default() },
            data: data.clone(),
        })
    }

    /// Records the files in the `draft` of the new attempt's directory. That gets no working directory before [`finish`](Self::finish).
    pub fn prepare(&self, draft: &Path, plan: &Plan) -> io::Result<()> {
        let old = self.dir()?;
        // If this attempt does not start, the next can no longer see what the job has done to the setup's files.
        origin::replace(&old, &self.origin)?;
        let path = plan.seen_dir().map(|it| it.display().to_string()).unwrap_or_default();
        origin::write(draft, &Origin { path, ..self.origin.clone() })?;
        self.record.write(&AttemptDir::at(draft.to_owned()));
        GivenFiles::hand_over(&old, draft)?;
        if plan.replays(&self.origin) {
            let (originals, uid) = (own_names::partial(), plan.account.as_ref().map(|it| it.uid));
            let open = |it: PathBuf| Dir::open_ambient_dir(it, cap_std::ambient_authority());
            let (fresh, top) = (open(draft.join(FILES))?, open(old.files())?);
            // The fresh directory belongs to the job's user, and so becomes that of the originals.
            given::walk(&draft.join(FILES), &BTreeSet::new(), &mut |it| {
                let Some(path) = it.path else { return Next::Skip };
                let mut later = self.changed.range(path.to_owned()..);
                if later.next().is_some_and(|it| it.starts_with(path)) {
                    return if self.changed.contains(path) { Next::Skip } else { Next::Enter };
                }
                let _ = fresh.remove_file(path).or_else(|_| fresh.remove_dir_all(path));
                Next::Skip
            });
            open(draft.to_owned())?.rename(FILES, &top, &originals)?;
            Replay::write(draft, &old.files(), Some(originals), &self.origin, uid)?;
        }
        tree::remove(&draft.join(FILES))
    }

    /// Moves the files into the new attempt's directory.
    pub fn finish(&self, new: &AttemptDir, results_file: &Path) -> io::Result<()> {
        // The directory may move to `finished/` during the first try.
        let take = || self.dir().and_then(|old| fs::rename(old.files(), new.files()).map(|()| old));
        let old = take().or_else(|_| take())?;
        for name in [results::FILE, history::FILE] {
            let is_separate = results_file.parent() != Some(new.path());
            // The job may have written neither.
            let _ = fs::rename(
                results::path(&old, is_separate).with_file_name(name),
                results_file.with_file_name(name),
            );
        }
        old.path()
            .starts_with(self.data.finished())
            .then(|| self.data.archive().measure(old.path()));
        Ok(())
    }

    fn dir(&self) -> io::Result<AttemptDir> {
        let dir = self.data.find(self.attempt).filter(|it| is_whole(it, &GivenFiles::read(it)));
        dir.ok_or_else(|| {
            io::Error::other(format!(
                "the files of attempt {} were deleted meanwhile",
                self.attempt
            ))
        })
    }
}

/// Whether the worker has deleted none of the files, and no setup has stopped halfway among them.
fn is_whole(dir: &AttemptDir, given: &GivenFiles) -> bool {
    given.is_whole() && !given.is_in_setup() && !output_files::is_incomplete(dir)
}
