//! Moves the uploaded files that a finished attempt has not touched to a new attempt of the same user and project. See
//! `docs/internals/decisions/0085-lent-files.md`.

use std::{
    collections::{BTreeSet, HashSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Timespec, Timestamps, UTIME_NOW, utimensat};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::agent::staging::{draft::Draft, plan::Plan, user};
use crate::data::attempt_dir::given::loan::{Lent, Loan};
use crate::data::attempt_dir::{AttemptDir, DataDir, Tree as Processes};
use crate::system::{account::Account, file_system::dates_all_writes};
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Tree};
use drigs_client::{proc, spawn_blocking};
use drigs_core::model::{Assignment, AttemptId, BlobHash, TaskId, TreeRef, UserName};

/// A smaller upload is copied. A file's creation counts as [`BYTES_PER_FILE`].
const MIN_BYTES: u64 = 16 << 20;
const BYTES_PER_FILE: u64 = 32 << 10;
const MAX_OFFERS: usize = 256;
/// A download waits for a lender for as long as a copy at 1 GB/s would take, and at most this long.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// An attempt that still has its files after this part of that time is no short one, and is not waited for.
const SHORT_DIVISOR: u32 = 4;
/// While two uploads are compared, nothing can read or delete the lender's files.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The attempts that can lend their upload once they have finished, oldest first. A new agent has none, so no file is from before a
/// power cut.
pub struct Lenders {
    data: DataDir,
    offers: Mutex<Vec<Offer>>,
}

/// What a lender and its borrower have in common.
#[derive(Clone, PartialEq, Eq)]
pub struct Project {
    cluster: Option<String>,
    user: Option<UserName>,
    account: Option<Account>,
    path: Option<PathBuf>,
}

#[derive(Clone)]
struct Offer {
    attempt: AttemptId,
    /// `None` while the attempt is borrowing the files.
    token: Option<u128>,
    since: Instant,
    project: Project,
    upload: BlobHash,
    /// The times that its files have, if those are exactly the submitter's.
    times: Option<TreeRef>,
}

#[derive(Default)]
pub struct Borrowed {
    pub paths: Vec<PathBuf>,
    /// Whether `paths` covers the whole upload.
    pub is_all: bool,
    /// See [`Offer::times`].
    pub times: Option<TreeRef>,
}

impl Project {
    pub fn of(assignment: &Assignment, plan: &Plan) -> Project {
        let (cluster, account) = (plan.cluster.clone(), plan.account.clone());
        let path = assignment.spec.project_path().map(Path::to_owned);
        Project { cluster, user: assignment.user.clone(), account, path }
    }
}

impl Lenders {
    pub fn new(data: DataDir) -> Arc<Lenders> {
        Arc::new(Lenders { data, offers: Mutex::default() })
    }

    /// Notes that the `draft` of `attempt` has `upload`, and no other given files. Blocks.
    pub fn offer(
        &self,
        (attempt, draft): (AttemptId, &Path),
        project: Project,
        upload: &Tree,
        times: Option<TreeRef>,
    ) {
        let is_safe = || rustix::fs::statfs(draft).is_ok_and(|it| dates_all_writes(&it));
        if cost(upload) >= MIN_BYTES
            && is_safe()
            && let upload = upload.summary().root
            && let Ok(token) = Loan::offer(draft, upload)
        {
            let mut offers = self.offers.lock();
            offers.retain(|it| it.attempt != attempt || it.token.is_some());
            let excess = offers.len().saturating_sub(MAX_OFFERS - 1);
            offers.drain(..excess);
            let (token, since) = (Some(token), Instant::now());
            offers.push(Offer { attempt, token, since, project, upload, times });
        }
    }

    /// Keeps the attempts of `task` from lending.
    pub fn withdraw(&self, task: TaskId) {
        self.offers.lock().retain(|it| it.attempt.task != task);
    }

    /// Moves as much of `upload` as one lender has into the empty working directory of `draft`.
    pub async fn borrow(
        self: &Arc<Self>,
        borrower: (AttemptId, &Project),
        (upload, store): (&Tree, &Arc<dyn ChunkStore>),
        draft: &Arc<Draft>,
    ) -> blob::Result<Borrowed> {
        let Some((offer, dir, loan)) = self.wait(borrower, upload).await else {
            return Ok(Borrowed::default());
        };
        let mut common = None;
        if offer.upload != upload.summary().root {
            let compare =
                async { Tree::open(store, offer.upload).await?.common_paths(upload).await };
            // The lender's upload may have expired.
            let Ok(Ok(paths)) = timeout(COMPARISON_TIMEOUT, compare).await else {
                return Ok(Borrowed::default());
            };
            common = Some(with_parents(paths));
        }
        let (draft, lender) = (draft.clone(), dir.clone());
        let move_all = move || {
            let wanted = |path: &Path| common.as_ref().is_none_or(|it| it.contains(path));
            // A full disk may have no room for the record.
            let Lent { tops, mut paths, dirs, is_all } =
                loan.lend(&lender, &wanted).unwrap_or_default();
            if tops.is_empty() {
                return Ok(Borrowed::default());
            }
            let (from, to) = (user::open_dir(&lender.files())?, draft.enter_files()?);
            let rename = |path: &Path| from.rename(path, &to, path);
            let create = |path: &Path| to.create_dir_all(path.with_file_name(""));
            // The job may have made a directory read-only.
            let has_stayed =
                |it: &&Path| rename(it).or_else(|_| create(it).and(rename(it))).is_err();
            let stayed =
                HashSet::<&Path>::from_iter(tops.iter().map(|it| &**it).filter(has_stayed));
            paths.retain(|it| stayed.is_empty() || !it.ancestors().any(|it| stayed.contains(it)));
            // The directories of a copy are new, and `make` compares their times.
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let now = Timestamps { last_access: now, last_modification: now };
            dirs.iter().for_each(|it| _ = utimensat(&to, it, &now, AtFlags::SYMLINK_NOFOLLOW));
            let is_all = is_all && common.is_none() && stayed.is_empty();
            Ok(Borrowed { paths, is_all, times: offer.times })
        };
        let (borrowed, data) = (blob::on_thread(move_all).await?, self.data.clone());
        debug!(lender = %offer.attempt, paths = borrowed.paths.len(), "borrowed uploaded files");
        spawn_blocking(move || data.archive().measure(dir.path()));
        Ok(borrowed)
    }

    async fn wait(
        self: &Arc<Self>,
        (attempt, project): (AttemptId, &Project),
        upload: &Tree,
    ) -> Option<Taken> {
        let patience = MAX_WAIT.min(Duration::from_nanos(cost(upload)));
        let (deadline, short) = (Instant::now() + patience, patience / SHORT_DIVISOR);
        while cost(upload) >= MIN_BYTES {
            let (own, project, root) = (self.clone(), project.clone(), upload.summary().root);
            match spawn_blocking(move || own.take((attempt, &project), root, short)).await.ok()? {
                Err(it) if it.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                taken => return taken.ok(),
            }
        }
        None
    }

    /// Takes the newest offer of `upload`, or else of the project. Fails with `WouldBlock` if there may soon be one: an attempt has
    /// just ended, or got its files less than `short` ago.
    fn take(
        &self,
        (attempt, project): (AttemptId, &Project),
        upload: BlobHash,
        short: Duration,
    ) -> io::Result<Taken> {
        let mut offers = self.offers.lock().clone();
        offers.retain(|it| it.project == *project && it.attempt != attempt);
        offers.sort_by_key(|it| it.upload == upload);
        let mut error = io::ErrorKind::NotFound;
        for offer in offers.into_iter().rev() {
            if offer.since.elapsed() < short {
                error = io::ErrorKind::WouldBlock;
            }
            let Some((token, dir)) = offer.token.zip(self.data.find(offer.attempt)) else {
                continue;
            };
            let taken = match dir.exit() {
                // The directory has just moved.
                None if !dir.path().exists() => Err(io::ErrorKind::WouldBlock.into()),
                Some(_) if dir.path().starts_with(self.data.attempts()) => {
                    Err(io::ErrorKind::WouldBlock.into())
                }
                Some(exit) if exit.tree == Processes::Empty => Loan::take(dir.path(), token),
                Some(_) | None => continue,
            };
            match taken {
                Ok(loan) => {
                    let is_own = |it: &&mut Offer| it.token == offer.token;
                    let pass_on = |it: &mut Offer| {
                        (it.attempt, it.token, it.since) = (attempt, None, Instant::now())
                    };
                    let is_open = self.offers.lock().iter_mut().find(is_own).map(pass_on).is_some();
                    if is_open && !is_mounted(offer.attempt) {
                        return Ok((offer, dir, loan));
                    }
                    error = io::ErrorKind::WouldBlock;
                }
                Err(it) if it.kind() == io::ErrorKind::WouldBlock => error = it.kind(),
                Err(_) => {}
            }
        }
        Err(error.into())
    }
}

type Taken = (Offer, AttemptDir, Loan);

/// Adds the ancestors of `paths`, because an upload has no entry for a directory that contains files.
fn with_parents(mut paths: HashSet<PathBuf>) -> HashSet<PathBuf> {
    let parents = HashSet::<&Path>::from_iter(paths.iter().filter_map(|it| it.parent()));
    let all = Vec::from_iter(parents.into_iter().flat_map(Path::ancestors).map(Path::to_owned));
    paths.extend(all);
    paths
}

fn cost(upload: &Tree) -> u64 {
    upload.summary().size.saturating_add(upload.summary().entries * BYTES_PER_FILE)
}

/// Whether a process has files of the finished `attempt` mounted, as a container does that has outlived the job.
fn is_mounted(attempt: AttemptId) -> bool {
    let (mut seen, path) = (BTreeSet::new(), format!("/finished/{attempt}/files"));
    let is_new =
        |pid: &i32| fs::read_link(format!("/proc/{pid}/ns/mnt")).map_or(true, |it| seen.insert(it));
    let mounts = |pid| proc::read_text(format!("/proc/{pid}/mountinfo").as_ref());
    proc::pids().filter(is_new).any(|pid| mounts(pid).is_ok_and(|it| it.contains(&path)))
}
