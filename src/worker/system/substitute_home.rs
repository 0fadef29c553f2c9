//! Gives a home to a person's account whose own does not exist yet, as when `pam_mkhomedir` creates it at the first login.
//!
//! The account's own path is left alone. It may belong to a file system that is mounted later, and a login that finds the
//! directory does not copy `/etc/skel` into it.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt as _, lchown},
    path::Path,
    time::{Duration, Instant},
};

use tokio::{task::JoinHandle, time::timeout};
use tracing::warn;

use super::{other_disk, private_account};
use drigs_client::spawn_blocking;

/// Looks for homes, with at most one thread for each account on a file system that hangs.
#[derive(Debug, Default)]
pub struct Homes {
    /// When each uid last needed no substitute. A missing home is not cached, so the first job after a login gets the real one.
    checked: BTreeMap<u32, Instant>,
    unanswered: BTreeMap<u32, JoinHandle<Option<String>>>,
}

/// A home that is slower than this counts as existing, so that a hung mount delays no job that does not use it.
const TIMEOUT: Duration = Duration::from_secs(1);
const CACHE_TTL: Duration = Duration::from_secs(60);

impl Homes {
    /// Returns the directory to use instead of the `home` of the account `name`, if that home is missing.
    pub async fn substitute(
        &mut self,
        name: &str,
        (uid, gid): (u32, u32),
        home: &str,
    ) -> Option<String> {
        self.unanswered.retain(|_, lookup| !lookup.is_finished());
        self.checked.retain(|_, at| at.elapsed() < CACHE_TTL);
        if self.checked.contains_key(&uid) || self.unanswered.contains_key(&uid) {
            return None;
        }
        let (name, home) = (name.to_owned(), home.to_owned());
        let mut lookup = spawn_blocking(move || {
            // Under root_squash, root may be refused a home that its owner can use.
            fs::metadata(home).err().filter(|it| it.kind() == ErrorKind::NotFound)?;
            create(&name, uid, gid).unwrap_or_else(|error| {
                warn!(account = name, %error, "cannot create a substitute for a missing home");
                None
            })
        });
        let Ok(found) = timeout(TIMEOUT, &mut lookup).await else {
            self.unanswered.insert(uid, lookup);
            return None;
        };
        let found = found.ok().flatten();
        if found.is_none() {
            self.checked.insert(uid, Instant::now());
        }
        found
    }
}

/// Whether `home` is the substitute of the account with `uid`.
pub fn is_substitute(home: &str, uid: u32) -> bool {
    Path::new(home).ends_with(directory_name(uid))
}

/// Returns `None` for a system account, which may lack a home on purpose.
fn create(name: &str, uid: u32, gid: u32) -> io::Result<Option<String>> {
    if !private_account::has_regular_account(name)? {
        return Ok(None);
    }
    let dir = match other_disk::homes() {
        Some(homes) => homes.join(directory_name(uid)),
        None => private_account::records()?.with_file_name(directory_name(uid)),
    };
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    lchown(&dir, Some(uid), Some(gid))?;
    Ok(Some(dir.to_string_lossy().into_owned()))
}

fn directory_name(uid: u32) -> String {
    format!("substitute-{uid}")
}
