//! Gives each DRIGS user a Unix account of their own, for `--run-as per-user`. Every function here may block.
//!
//! A *private account* is one that a worker creates for a user without a regular account. Its uid derives from the user's
//! name and
//! from when that name was last removed, so that machines agree on it. Each step of the creation can be repeated, so the next job completes an interrupted one.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind},
    ops::{Range, RangeInclusive},
    os::unix::fs::{
        DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
        symlink,
    },
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use nix::unistd::{Group, User};
use rustix::fs::{Access, access};
use tracing::info;

use super::{other_disk, tool};
use drigs_core::model::Timestamp;

/// The system account of the packaged controller.
pub const CONTROLLER: &str = "drigs-controller";
/// The uids and gids of private accounts: above the default ranges of subordinate ids, systemd-nspawn and SSSD, and below 2^31.
pub const IDS: Range<u32> = 2_010_000_000..2_140_000_000;

/// Holds the homes, or links to those on [another disk](other_disk). It is outside the worker's data directory, because the accounts outlive that.
pub const ROOT: &str = "/var/lib/drigs-users";
/// Has a file for each uid that was ever given out, which contains the user's [`key`], and one for each name that was passed on.
const RECORDS: &str = "/var/lib/drigs-users/.uids";
/// Starts the comment in the passwd entry of a private account.
const COMMENT: &str = "DRIGS user ";
/// Uids above `UID_MIN` that belong to services: systemd's dynamic users, Debian's static allocations, and `nobody`.
const HIGH_SYSTEM_UIDS: RangeInclusive<u32> = 60_578..=65_535;
const DEFAULT_UID_MIN: u32 = 1000;
const CANDIDATE_IDS: u32 = 8;
const MAX_NAME_BYTES: usize = 32;
/// `useradd` waits up to 15 s for the lock of each file.
const TOOL_TIMEOUT: Duration = Duration::from_secs(60);

static NAMES_PASSED_ON: AtomicU64 = AtomicU64::new(0);

/// Whether `user` names a person's account, and is that account's only name.
pub fn has_regular_account(user: &str) -> io::Result<bool> {
    let Some(entry) = User::from_name(user)? else { return Ok(false) };
    let uid = entry.uid.as_raw();
    let is_system = uid < uid_min()?.max(1)
        || HIGH_SYSTEM_UIDS.contains(&uid)
        || ["drigs", CONTROLLER].contains(&user);
    let is_private = IDS.contains(&uid)
        && (entry.gecos.to_bytes().starts_with(COMMENT.as_bytes())
            || recorded_user(uid)?.is_some());
    // Entries can share a uid, and a directory service can ignore case or a domain.
    let is_alias = User::from_uid(entry.uid)?.is_none_or(|first| first.name != user);
    Ok(!is_system && !is_private && !is_alias)
}

/// Returns the name of the private account of `user`. Creates the account and its home if they are missing.
pub fn ensure(user: &str) -> anyhow::Result<String> {
    let _lock = lock().with_context(|| format!("cannot write to {ROOT}"))?;
    let key = &key(user)?;
    let id = choose_id(key)?;
    record(id, key).with_context(|| format!("cannot write to {RECORDS}"))?;
    let entry = match User::from_uid(id.into())? {
        Some(entry) => entry,
        None => create(user, key, id)?,
    };
    ensure!(
        belongs_to(&entry, key),
        "its uid {id} now belongs to `{}`, which lacks the comment `{}`",
        entry.name,
        comment(key)
    );
    create_home(&entry).with_context(|| format!("cannot use {}", entry.dir.display()))?;
    Ok(entry.name)
}

/// Returns the private account of `user`, if there is one.
pub fn find(user: &str) -> io::Result<Option<User>> {
    let key = &key(user)?;
    for id in (0..CANDIDATE_IDS).map(|index| candidate_id(key, index)) {
        if let Some(entry) = User::from_uid(id.into())?.filter(|it| belongs_to(it, key)) {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

pub fn empty_home(entry: &User) -> anyhow::Result<()> {
    delete_home(entry)?;
    create_home(entry)
}

/// Deletes a private account with its home. Its record remains, so nobody else gets the uid.
pub fn delete(entry: &User) -> anyhow::Result<()> {
    let _lock = lock().with_context(|| format!("cannot write to {ROOT}"))?;
    delete_home(entry)?;
    // Otherwise a process that has outlived its job would prevent it.
    run("userdel", &["--force", &entry.name])?;
    match Group::from_gid(entry.uid.as_raw().into())? {
        Some(group) if group.name == entry.name => run("groupdel", &[&group.name]),
        Some(_) | None => Ok(()),
    }
}

/// Records that `user` was removed at `at`, so that the next person with the name gets another account.
pub fn pass_name_on(user: &str, at: Timestamp) -> anyhow::Result<()> {
    let _lock = lock().with_context(|| format!("cannot write to {ROOT}"))?;
    // A rebuilt cluster can return to an earlier removal.
    if removed_at(user)? < Some(at.0) {
        drigs_client::durable::replace(&removal_path(user), at.0.to_string().as_bytes(), 0o600)
            .with_context(|| format!("cannot write to {RECORDS}"))?;
    }
    NAMES_PASSED_ON.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

/// Returns a number that changes whenever an earlier result of [`ensure()`] may have become wrong. It does not block.
pub fn generation() -> u64 {
    NAMES_PASSED_ON.load(Ordering::SeqCst)
}

/// Returns the text that tells the present `user` from earlier people with that name. No user's name has a line break.
fn key(user: &str) -> io::Result<String> {
    Ok(removed_at(user)?.map_or_else(|| user.to_owned(), |at| format!("{user}\n{at}")))
}

fn removed_at(user: &str) -> io::Result<Option<u64>> {
    let path = removal_path(user);
    let damaged = |_| {
        io::Error::other(format!("{} is damaged; delete it and restart the worker", path.display()))
    };
    read_optional(&path)?.map(|it| it.parse().map_err(damaged)).transpose()
}

fn removal_path(user: &str) -> PathBuf {
    Path::new(RECORDS).join(format!("removed-{}", blake3::hash(user.as_bytes()).to_hex()))
}

fn delete_home(entry: &User) -> anyhow::Result<()> {
    if entry.dir.parent() == Some(Path::new(ROOT)) {
        let target =
            entry.dir.read_link().ok().filter(|it| it.file_name() == entry.dir.file_name());
        for dir in target.iter().chain([&entry.dir]) {
            super::tree::remove(dir).with_context(|| format!("cannot delete {}", dir.display()))?;
        }
    }
    Ok(())
}

/// Creates the directory for records about the homes, which only root can read.
pub fn records() -> io::Result<&'static Path> {
    DirBuilder::new().recursive(true).mode(0o700).create(RECORDS)?;
    fs::set_permissions(ROOT, Permissions::from_mode(0o755))?;
    Ok(Path::new(RECORDS))
}

/// Excludes other threads and other workers of this machine.
fn lock() -> io::Result<File> {
    let path = records()?.join("lock");
    let file = File::options().create(true).append(true).mode(0o600).open(path)?;
    file.lock()?;
    Ok(file)
}

/// Returns the id that `key` already has, or else the first unused candidate.
fn choose_id(key: &str) -> anyhow::Result<u32> {
    let candidates = (0..CANDIDATE_IDS).map(|index| candidate_id(key, index));
    for id in candidates.clone() {
        if recorded_user(id)?.as_deref() == Some(key)
            || User::from_uid(id.into())?.is_some_and(|entry| belongs_to(&entry, key))
        {
            return Ok(id);
        }
    }
    for id in candidates {
        if !is_taken(id)? {
            return Ok(id);
        }
    }
    bail!("all uids that it tried in {IDS:?} are in use, or listed in /etc/subuid or /etc/subgid")
}

/// Files on shared disks carry these ids, so this function must never change.
fn candidate_id(key: &str, index: u32) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(format!("{index}:{key}").as_bytes()).as_bytes();
    IDS.start + u32::from_le_bytes([a, b, c, d]) % (IDS.end - IDS.start)
}

fn is_taken(id: u32) -> io::Result<bool> {
    let delegates = |line: &str| {
        let numbers: Vec<u64> = line.split(':').skip(1).flat_map(str::parse).collect();
        matches!(numbers[..], [first, count] if (first..first.saturating_add(count)).contains(&id.into()))
    };
    for path in ["/etc/subuid", "/etc/subgid"] {
        if read_optional(path.as_ref())?.is_some_and(|text| text.lines().any(delegates)) {
            return Ok(true);
        }
    }
    Ok(recorded_user(id)?.is_some()
        || User::from_uid(id.into())?.is_some()
        || Group::from_gid(id.into())?.is_some())
}

fn create(user: &str, key: &str, id: u32) -> anyhow::Result<User> {
    access("/etc", Access::WRITE_OK).context(
        "cannot write to /etc (a systemd unit needs ProtectSystem=yes instead of full or strict)",
    )?;
    let (name, number) = (account_name(user, id)?, id.to_string());
    match Group::from_gid(id.into())? {
        Some(group) => ensure!(group.name == name, "its gid {id} now belongs to `{}`", group.name),
        None => run("groupadd", &["--gid", &number, &name])?,
    }
    let shell = if Path::new("/bin/bash").exists() { "/bin/bash" } else { "/bin/sh" };
    let (home, comment) = (format!("{ROOT}/{name}"), comment(key));
    let arguments = [
        ["--uid", &number],
        ["--gid", &number],
        ["--comment", &comment],
        ["--home-dir", &home],
        ["--shell", shell],
        // An expired account cannot log in, even with an SSH key that a job has put in the home.
        ["--expiredate", "1970-01-02"],
        // `lastlog` is indexed by uid, and would grow to hundreds of gigabytes.
        ["--no-log-init", "--no-create-home"],
    ];
    run("useradd", &[arguments.as_flattened(), &[name.as_str()]].concat())?;
    info!(user, account = name, uid = id, "created a private account");
    User::from_uid(id.into())?.context("the account is missing after useradd")
}

/// The prefix keeps the account from hiding one in a directory service, and from matching rules such as `%admin` in sudoers.
fn account_name(user: &str, id: u32) -> io::Result<String> {
    let name = format!("drigs-{user}");
    let is_usable = name.len() <= MAX_NAME_BYTES
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
        && name != CONTROLLER
        && User::from_name(&name)?.is_none()
        && Group::from_name(&name)?.is_none_or(|group| group.gid.as_raw() == id);
    Ok(if is_usable { name } else { format!("drigs_{id}") })
}

fn create_home(User { dir, uid, gid, .. }: &User) -> anyhow::Result<()> {
    // A home that an administrator has moved is theirs to manage.
    if dir.parent() != Some(Path::new(ROOT)) {
        return Ok(());
    }
    if !dir.try_exists()? {
        // A link is left if its directory was deleted with an earlier installation.
        super::tree::remove(dir)?;
        if let Some(target) =
            other_disk::homes().zip(dir.file_name()).map(|(homes, it)| homes.join(it))
        {
            DirBuilder::new().recursive(true).mode(0o700).create(&target)?;
            symlink(target, dir)?;
        }
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    match fs::metadata(dir)?.uid() {
        0 => chown(dir, Some(uid.as_raw()), Some(gid.as_raw()))?,
        owner => ensure!(owner == uid.as_raw(), "it belongs to uid {owner} instead of {uid}"),
    }
    Ok(())
}

/// Identifies `key` in a passwd entry, which cannot hold every name.
fn comment(key: &str) -> String {
    format!("{COMMENT}{}", &blake3::hash(key.as_bytes()).to_hex()[..32])
}

fn belongs_to(entry: &User, key: &str) -> bool {
    // `chfn` lets users append further fields.
    entry.gecos.to_bytes().starts_with(comment(key).as_bytes())
}

fn record(id: u32, key: &str) -> io::Result<()> {
    if record_path(id).try_exists()? {
        return Ok(());
    }
    drigs_client::durable::replace(&record_path(id), key.as_bytes(), 0o600)
}

fn recorded_user(id: u32) -> io::Result<Option<String>> {
    read_optional(&record_path(id))
}

fn record_path(id: u32) -> PathBuf {
    Path::new(RECORDS).join(id.to_string())
}

fn uid_min() -> io::Result<u32> {
    let text = read_optional("/etc/login.defs".as_ref())?.unwrap_or_default();
    let value = |line: &str| line.trim().strip_prefix("UID_MIN")?.trim().parse().ok();
    Ok(text.lines().rev().find_map(value).unwrap_or(DEFAULT_UID_MIN))
}

fn read_optional(path: &Path) -> io::Result<Option<String>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => Ok(Some(String::from_utf8_lossy(&read?).into_owned())),
    }
}

fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    // After `su` without a login, root's PATH lacks the sbin directories.
    let path = tool::on_path(program).unwrap_or_else(|| Path::new("/usr/sbin").join(program));
    ensure!(path.exists(), "{program} is not installed (package passwd or shadow-utils)");
    tool::output(Command::new(path).args(arguments), TOOL_TIMEOUT)?;
    Ok(())
}
