//! Finds out whether paths answer, so that a hung file system blocks few threads, and none that look at another. Everything here blocks.

use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use drigs_client::proc;

/// Time after which a lookup counts as hung. Further ones on the same mount then fail at once, until it returns.
pub const TIMEOUT: Duration = Duration::from_secs(4);
/// The running lookups: each one's mount point, start and a random number.
static RUNNING: Mutex<BTreeSet<(PathBuf, Instant, u64)>> = Mutex::new(BTreeSet::new());
/// Limits the threads that one file system can block.
const MAX_PER_MOUNT: usize = 64;
/// The kernel's limit; see path_resolution(7).
const MAX_LINKS: usize = 40;

/// An entry of [`RUNNING`].
struct Lookup((PathBuf, Instant, u64));

/// Resolves each of `paths` as far as it exists. Returns `None` at once if one leads to a mount that is known to hang.
pub fn probe(paths: &[String]) -> Option<()> {
    let mounts = BTreeSet::from_iter(proc::mounts().into_iter().map(|it| it.mount_point));
    let begin = |path: &Path| {
        Lookup::begin(path.ancestors().find(|it| mounts.contains(*it)).unwrap_or(Path::new("/")))
    };
    for path in paths {
        // Links are followed here, because the kernel would not say on which mount it waits.
        let (mut real, mut rest, mut links) = (PathBuf::new(), PathBuf::from(path), 0);
        while let Some(next) = rest.components().next() {
            if next == Component::ParentDir {
                real.pop();
            } else {
                real.push(next);
            }
            rest = rest.components().skip(1).collect();
            let _lookup = begin(&real)?;
            if let Ok(target) = real.read_link()
                && links < MAX_LINKS
            {
                real.pop();
                (rest, links) = (target.join(rest), links + 1);
            }
        }
        let _lookup = begin(&real)?;
        // No cache answers this call.
        let _ = rustix::fs::statfs(real.join("."));
    }
    Some(())
}

impl Lookup {
    fn begin(mount: &Path) -> Option<Lookup> {
        loop {
            let mut running = RUNNING.lock();
            let own = Vec::from_iter(running.iter().filter(|it| it.0 == mount).map(|it| it.1));
            if own.first().is_some_and(|oldest| oldest.elapsed() >= TIMEOUT) {
                return None;
            } else if own.len() < MAX_PER_MOUNT {
                let entry = (mount.to_owned(), Instant::now(), rand::random());
                running.insert(entry.clone());
                return Some(Lookup(entry));
            }
            drop(running);
            std::thread::sleep(TIMEOUT / 100);
        }
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        RUNNING.lock().remove(&self.0);
    }
}
