//! Gives compilers a directory of the job's user that outlives the attempt.
//!
//! A user has several such directories, the *slots*, and each attempt has one to itself. What a killed attempt wrote can thus be
//! deleted without harming another. The slots of jobs outside containers are in `/tmp`, like Inductor's default, because only there
//! does a container that the job starts itself see them.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, StatVfsMountFlags, statvfs, unlinkat};

use super::attempt_dir::{DataDir, create_owned_dir, remove_tree};
use super::cache::{self, Kind};
use super::settings::setup::Entry;
use crate::system::tree::{self, Next};
use crate::system::{account::Account, env::TMPDIR};
use drigs_client::api::step::{COMPILE_CACHE_MARK, is_compile_cache};
use drigs_core::model::{UserName, submit_context::Variables};

/// The path of the slot in a container.
pub const CONTAINER_DIR: &str = "/.drigs-compiled";
/// The link to the slot in the directory of an attempt with a container.
pub const LINK: &str = "compiled";
const JAX: &str = "JAX_COMPILATION_CACHE_DIR";
/// Each variable, its subdirectory, and the other variables with which a user can choose that cache's place. Those that name `HOME`
/// are needed only in a container, whose home is temporary.
const CACHES: [(&str, &str, &[&str]); 5] = [
    ("TORCHINDUCTOR_CACHE_DIR", "inductor", &[TMPDIR]),
    // `TRITON_CACHE_DIR` would merge Inductor's directories for each GPU, which prevent a race (pytorch/pytorch#92664).
    ("TRITON_HOME", "triton", &["HOME", "TRITON_CACHE_DIR"]),
    ("CUDA_CACHE_PATH", "cuda", &["HOME"]),
    (JAX, "jax", &[]),
    ("VLLM_CACHE_ROOT", "vllm", &["HOME", "XDG_CACHE_HOME"]),
];
/// The file beside a slot that its attempt locks. It has `IN_USE` or `INTACT`, the boot's id, and the last job that had the slot
/// emptied. It was last modified when the attempt began.
const STATE: &str = ".state";
const IN_USE: &str = "1";
const INTACT: &str = "0";

/// A slot in use.
#[derive(Debug)]
pub struct Slot {
    pub entry: Entry,
    state: File,
    /// The locks against eviction, and against `systemd-tmpfiles`, which deletes nothing in a locked directory.
    _held: [File; 2],
}

/// Returns the start of the paths of a user's slots.
pub fn base(data: &DataDir, user: &UserName, in_container: bool) -> Entry {
    let beside = Entry::of_user(data, user).sibling(COMPILE_CACHE_MARK);
    match in_container {
        true => Entry(beside),
        false => Entry(cache::in_tmp(data).join(beside.file_name().unwrap_or_default())),
    }
}

/// Returns the slots of all users.
pub fn list(data: &DataDir) -> Vec<Entry> {
    let all = [Kind::Users, Kind::InTmp].into_iter().flat_map(|it| cache::list(data, it));
    all.filter(|it| base_of(it).is_some()).collect()
}

/// Returns the [`base`] of a slot, or `None` for another entry.
pub fn base_of(slot: &Entry) -> Option<Entry> {
    let (base, number) = slot.path().to_str()?.rsplit_once('-')?;
    (base.ends_with(COMPILE_CACHE_MARK) && number.parse::<u32>().is_ok())
        .then(|| Entry(base.into()))
}

/// Deletes the slots of `user`, and the single directory of earlier releases.
pub fn remove_user(data: &DataDir, user: &UserName) -> io::Result<()> {
    let first = base(data, user, true);
    let is_own = |base: Entry| base.path().file_name() == first.path().file_name();
    let own = list(data).into_iter().filter(|it| base_of(it).is_some_and(is_own));
    own.chain([first.clone()]).try_for_each(|it| remove_tree(it.path()))
}

/// Returns the variables for the caches in `dir`, except those whose place the user has `chosen`.
pub fn defaults(dir: &Path, nodes: u32, chosen: &Variables) -> Variables {
    let is_chosen = |name: &&str| chosen.get(*name).is_some_and(|it| !is_compile_cache(it));
    let mut variables = Variables::new();
    for (name, subdirectory, others) in CACHES {
        // Only JAX's first process writes, so the nodes would disagree about what is compiled (jax-ml/jax#18819).
        let is_useful =
            (name != JAX || nodes <= 1) && (dir == CONTAINER_DIR || !others.contains(&"HOME"));
        if is_useful && !others.iter().chain([&name]).any(is_chosen) {
            variables.insert(name.to_owned(), dir.join(subdirectory).display().to_string());
        }
    }
    variables
}

impl Slot {
    /// Takes the first free slot, and deletes what may be incomplete there. `fresh_for` names a job that must not find the results of
    /// earlier jobs.
    pub fn take(
        base: &Entry,
        account: Option<&Account>,
        boot_id: &str,
        fresh_for: Option<&str>,
    ) -> io::Result<Slot> {
        let parent = base.path().with_file_name("");
        if !cache::is_own_dir(&parent) {
            DirBuilder::new()
                .mode(0o711)
                .create(&parent)
                .or_else(|it| if cache::is_own_dir(&parent) { Ok(()) } else { Err(it) })?;
        }
        if statvfs(&parent)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut number = 0;
        let slot = loop {
            match Slot::try_take(base, number, boot_id, fresh_for)? {
                Some(slot) => break slot,
                None => number += 1,
            }
        };
        if fresh_for.is_some() {
            let others =
                (number + 1..).take_while(|it| numbered(base, *it).sibling(STATE).exists());
            others.for_each(|it| _ = Slot::try_take(base, it, boot_id, fresh_for));
        }
        create_owned_dir(slot.entry.path(), account).map(|()| slot)
    }

    /// Keeps what the attempt has written. Without this call, the next attempt deletes that.
    pub fn keep(&self) {
        let _ = self.state.write_all_at(INTACT.as_bytes(), 0);
    }

    fn try_take(
        base: &Entry,
        number: u32,
        boot_id: &str,
        fresh_for: Option<&str>,
    ) -> io::Result<Option<Slot>> {
        let entry = numbered(base, number);
        let parent = File::open(entry.path().with_file_name(""))?;
        parent.lock_shared()?;
        let mut options = File::options();
        let mut state = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(entry.sibling(STATE))?;
        match state.try_lock() {
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            locked => locked?,
        }
        let (_held, mut text) = ([entry.hold()?, parent], String::new());
        state.read_to_string(&mut text)?;
        let (use_, rest) = text.split_once(' ').unwrap_or_default();
        let (boot, emptied_for) = rest.split_once(' ').unwrap_or_default();
        // Compilers sync nothing, so a power cut can damage any file.
        if boot != boot_id || fresh_for.is_some_and(|it| it != emptied_for) {
            remove_tree(entry.path())?;
        } else if use_ != INTACT && entry.path().exists() {
            let began = state.metadata()?;
            remove_changed(entry.path(), (began.mtime(), began.mtime_nsec()))?;
        }
        let new = format!("{IN_USE} {boot_id} {}", fresh_for.unwrap_or(emptied_for));
        state.write_all_at(new.as_bytes(), 0)?;
        if new.len() < text.len() {
            state.set_len(new.len() as u64)?;
        }
        Ok(Some(Slot { entry, state, _held }))
    }
}

/// Returns the slot that a user's only attempt gets, for `number` 0.
pub fn numbered(base: &Entry, number: u32) -> Entry {
    Entry(base.sibling(&format!("-{number}")))
}

/// Deletes the files below `dir` that have changed at or after `since`, which is in seconds and nanoseconds.
fn remove_changed(dir: &Path, since: (i64, i64)) -> io::Result<()> {
    tree::walk(dir, &mut |parent, name, stat| {
        if (stat.st_ctime, stat.st_ctime_nsec as i64) >= since {
            // This fails for a directory.
            let _ = unlinkat(parent, name, AtFlags::empty());
        }
        Next::Enter
    })
}

/// Returns the path of `value` in `slot`, if it is that of a cache in `base`.
pub fn in_slot(value: &str, base: &Entry, slot: &Entry) -> Option<PathBuf> {
    Some(slot.path().join(Path::new(value).strip_prefix(base.path()).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left_out(dir: &str, nodes: u32, name: &str, value: &str) -> String {
        let set = defaults(Path::new(dir), nodes, &[(name.into(), value.into())].into());
        Vec::from_iter(CACHES.iter().filter(|it| !set.contains_key(it.0)).map(|it| it.1)).join(" ")
    }

    #[test]
    fn a_users_variable_wins_and_an_inherited_default_does_not() {
        for (name, subdirectory, _) in CACHES {
            assert_eq!(left_out(CONTAINER_DIR, 1, name, "/mine"), subdirectory);
            assert_eq!(left_out(CONTAINER_DIR, 1, name, ""), subdirectory);
            assert_eq!(left_out(CONTAINER_DIR, 1, name, "/tmp/c/ann.d.drigs-compiled-0/x"), "");
        }
        assert_eq!(left_out(CONTAINER_DIR, 1, "HOME", "/mine"), "triton cuda vllm");
        assert_eq!(left_out(CONTAINER_DIR, 1, "TMPDIR", "/mine"), "inductor");
        assert_eq!(left_out(CONTAINER_DIR, 2, "LANG", "C"), "jax");
        assert_eq!(left_out("/tmp/c", 1, "LANG", "C"), "triton cuda vllm");
    }

    /// pytorch/pytorch#189245: a killed job left its lock. sgl-project/sglang#34231: a cache was emptied while another job compiled.
    #[test]
    fn only_the_files_of_a_killed_attempt_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let base = Entry(dir.path().join("caches/ann.d.drigs-compiled"));
        let start = |boot, fresh_for, file: &str| {
            // The times of files advance in steps.
            std::thread::sleep(std::time::Duration::from_millis(20));
            let slot = Slot::take(&base, None, boot, fresh_for).unwrap();
            let names = slot.entry.path().read_dir().unwrap().map(|it| it.unwrap().file_name());
            let found =
                std::collections::BTreeSet::from_iter(names.map(|it| it.into_string().unwrap()));
            fs::write(slot.entry.path().join(file), "").unwrap();
            (slot, String::from_iter(found))
        };
        let finish = |(slot, found): (Slot, String)| {
            slot.keep();
            found
        };
        assert_eq!(finish(start("1", None, "a")), "");
        let (killed, beside) = (start("1", None, "b"), start("1", None, "c"));
        assert_eq!([&killed.1, &beside.1], ["a", ""]);
        drop(killed);
        assert_eq!(finish(start("1", None, "d")), "a");
        assert!(beside.0.entry.path().join("c").exists());
        finish(beside);
        assert_eq!(finish(start("1", Some("job"), "e")), "");
        assert!(!numbered(&base, 1).path().exists());
        assert_eq!(finish(start("1", Some("job"), "f")), "e");
        assert_eq!(finish(start("2", None, "g")), "");
    }
}
