//! Checks that jobs cannot read the tokens, keys and databases of DRIGS. It asks the kernel with the rights of each account that
//! jobs can run as, so that groups, ACLs and parent directories count. Every function here may block.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::{Path, PathBuf},
    thread,
};

use anyhow::Context as _;
use nix::unistd::User;
use rustix::{
    fs::{Mode, OFlags, open},
    process::geteuid,
};

use super::{
    Check,
    daemons::{Daemon, Role},
    system::DOCKER_SOCKET,
};
use crate::agent::staging::user::switch_thread;
use crate::system::account::{Account, RunAs};
use crate::system::private_account::{self, CONTROLLER};
use drigs_core::model::Collect as _;

const NAME: &str = "accounts";
const SEPARATE: &str = "run the worker as root with `--run-as per-user`, and the controller as `drigs-controller`; \"Separating the accounts\" in docs/administration/install.md has the commands";
/// The packaged directories, which are checked even if no controller is running.
const PACKAGED_DIRS: [&str; 2] = ["/etc/drigs", "/var/lib/drigs/controller"];
/// The directories that `drigs init` and `drigs server` create side by side.
const ROLE_DIRS: [&str; 5] =
    ["worker", "controller", "controller-retired", "controller-config", "backups"];
const JOIN_STRING_PREFIX: &str = "drigs1_";
const MAX_LISTED_FILES: usize = 4;

pub fn checks() -> Vec<Check> {
    let daemons = Daemon::all();
    let files = secret_files(&daemons);
    let mut checks = Vec::new();
    for worker in daemons.iter().filter(|daemon| daemon.role != Role::Controller) {
        let check = check(worker, &files).unwrap_or_else(|error| {
            Check::skipped(NAME, format!("cannot check which files jobs can read: {error:#}"))
        });
        if !checks.contains(&check) {
            checks.push(check);
        }
    }
    if checks.is_empty() {
        checks.push(Check::skipped(NAME, "no running worker was found on this machine"));
    }
    checks
}

fn check(worker: &Daemon, files: &BTreeSet<PathBuf>) -> anyhow::Result<Check> {
    let run_as = worker.setting("run-as");
    if worker.uid != 0 || run_as == Some("agent") {
        let name = name_of(worker.uid).unwrap_or_else(|| worker.uid.to_string());
        let message = format!(
            "jobs run as `{name}`, as the worker does, so they can read its token and the files of any controller with that account"
        );
        return Ok(Check::warning(NAME, message, SEPARATE));
    }
    anyhow::ensure!(geteuid().is_root() && worker.has_readable_settings(), "that needs root");
    let accounts = job_accounts(&RunAs::parse(run_as)?, files)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let can_read = |file: &&PathBuf| open(*file, flags, Mode::empty()).is_ok();
    for account in &accounts {
        let readable: Vec<_> = with_rights_of(account, || files.iter().filter(can_read).collect())?;
        if !readable.is_empty() {
            return Ok(exposure(account, &readable));
        }
    }
    for account in &accounts {
        if with_rights_of(account, || UnixStream::connect(DOCKER_SOCKET).is_ok())? {
            let message =
                format!("{} can use Docker, and so read every file as root", jobs_of(account));
            let fix = "unless you trust that user as an admin, remove the account from the socket's group: `gpasswd -d NAME docker`. Container jobs do not need it";
            return Ok(Check::warning(NAME, message, fix));
        }
    }
    Ok(Check::ok(NAME, "jobs cannot read the tokens, keys and databases of DRIGS"))
}

fn exposure(account: &Account, files: &[&PathBuf]) -> Check {
    let mut listed: Vec<_> =
        files.iter().take(MAX_LISTED_FILES).map(|file| file.display().to_string()).collect();
    if files.len() > listed.len() {
        listed.push(format!("and {} more", files.len() - listed.len()));
    }
    let is_owner = |file: &&PathBuf| fs::metadata(file).is_ok_and(|it| it.uid() == account.uid);
    let fix = if account.uid == 0 || files.iter().any(is_owner) {
        SEPARATE
    } else if files.iter().any(|file| file.starts_with("/proc")) {
        "pass the secret with --token-file, DRIGS_TOKEN or DRIGS_JOIN, because every user can read command lines"
    } else {
        "make each file private: `chmod 600 FILE`, and `chown drigs-controller FILE` if the controller reads it"
    };
    Check::warning(NAME, format!("{} can read {}", jobs_of(account), listed.join(", ")), fix)
}

fn jobs_of(account: &Account) -> String {
    match account.name.as_str() {
        "" => String::from("all jobs"),
        name => format!("jobs that run as `{name}`"),
    }
}

/// Returns the accounts to try. Directory services cannot be listed, so a nameless account stands for their users and future ones.
fn job_accounts(run_as: &RunAs, files: &BTreeSet<PathBuf>) -> anyhow::Result<Vec<Account>> {
    if let Some(name) = run_as.shared_account() {
        return Ok(Vec::from_iter(Account::find(name)?));
    }
    let passwd = fs::read("/etc/passwd").context("cannot read /etc/passwd")?;
    let passwd = String::from_utf8_lossy(&passwd);
    let local = passwd.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned()));
    let owners = files.iter().filter_map(|file| name_of(fs::metadata(file).ok()?.uid()));
    let (id, (name, groups, home, shell)) = (private_account::IDS.end, Default::default());
    let mut accounts = vec![Account { name, uid: id, gid: id, groups, home, shell }];
    for name in local.chain(owners).into_set() {
        let Some(account) = Account::find(&name)? else { continue };
        let is_used = if *run_as == RunAs::PerUser {
            private_account::IDS.contains(&account.uid)
                || private_account::has_regular_account(&name)?
        } else {
            account.uid != 0 && name != CONTROLLER
        };
        accounts.extend(is_used.then_some(account));
    }
    Ok(accounts)
}

fn with_rights_of<T: Send>(
    account: &Account,
    probe: impl FnOnce() -> T + Send,
) -> anyhow::Result<T> {
    let run = || {
        switch_thread(Some(account))?;
        Ok(probe())
    };
    thread::scope(|scope| scope.spawn(run).join().expect("opening a file does not panic"))
}

fn secret_files(daemons: &[Daemon]) -> BTreeSet<PathBuf> {
    let mut dirs = BTreeSet::from(PACKAGED_DIRS.map(PathBuf::from));
    let mut files = BTreeSet::new();
    for daemon in daemons.iter().filter(|daemon| daemon.has_readable_settings()) {
        let parent = match daemon.setting("data-dir").map(|dir| daemon.resolve(dir)) {
            None => daemon.resolve("drigs-data"),
            Some(dir) if daemon.role == Role::Server => dir,
            Some(dir) => {
                dirs.insert(dir.clone());
                dir.with_file_name("")
            }
        };
        dirs.extend(ROLE_DIRS.map(|name| parent.join(name)));
        let named = ["token-file", "tls-key"].into_iter().filter_map(|name| daemon.setting(name));
        files.extend(named.map(|path| daemon.resolve(path)));
        if daemon.flag("token").is_some()
            || daemon.flag("join").is_some_and(|it| it.starts_with(JOIN_STRING_PREFIX))
        {
            files.insert(daemon.proc.join("cmdline"));
        }
    }
    let entries =
        |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path());
    for dir in dirs {
        files.extend(entries(&dir).filter(|path| path.is_file() && is_secret(path)));
        files.extend(entries(&dir.join("secret-keys")).chain(entries(&dir.join("snapshots"))));
    }
    files.retain(|path| path.is_file());
    files
}

fn is_secret(path: &Path) -> bool {
    let has_secret = |line: &str| {
        line.starts_with("DRIGS_TOKEN=")
            || line.starts_with("DRIGS_JOIN=") && line.contains(JOIN_STRING_PREFIX)
    };
    match path.extension().or(path.file_name()).and_then(|it| it.to_str()) {
        Some("token" | "secret" | "key" | "db" | "db-wal" | "drigs") => true,
        Some("env") => fs::read_to_string(path).is_ok_and(|text| text.lines().any(has_secret)),
        Some("pem") => fs::read_to_string(path).is_ok_and(|text| text.contains("PRIVATE KEY")),
        _ => false,
    }
}

fn name_of(uid: u32) -> Option<String> {
    Some(User::from_uid(uid.into()).ok()??.name)
}
