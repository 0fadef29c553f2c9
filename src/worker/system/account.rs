//! Chooses the Unix account that a job runs as.

use std::{
    collections::BTreeMap,
    ffi::CString,
    fmt::Display,
    io,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use nix::unistd::{User, getgrouplist};
use rustix::{
    process::{Gid, Uid, geteuid, getgroups},
    thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::private_account::{self, CONTROLLER};
use super::substitute_home::{Homes, is_substitute};
use super::sys;
use drigs_client::spawn_blocking;
use drigs_core::model::{UserName, WorkerName};

/// Which Unix account jobs run as, according to the worker's `--run-as` flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunAs {
    /// Jobs run as the agent's own user.
    Agent,
    /// Each job runs as the local user with the submitter's name.
    SameName,
    /// Each job runs as its submitter's regular account, or else as a private account that the worker creates.
    PerUser,
    /// All jobs run as the named user.
    User(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    /// The gids of all groups that the user belongs to.
    pub groups: Vec<u32>,
    pub home: String,
    pub shell: String,
}

/// The reason why a job cannot run under the required account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Permanent failure: the account is missing or not allowed on this worker.
    Never(String),
    /// The Unix account cannot be determined right now, so the job can be retried on another worker.
    NotNow(String),
}

/// Looks up accounts and caches the results, because a lookup may query a remote directory such as LDAP.
#[derive(Debug)]
pub struct Accounts {
    worker: WorkerName,
    run_as: RunAs,
    cache: BTreeMap<String, (Instant, Account)>,
    /// The [generation](private_account::generation) of the cached accounts.
    generation: u64,
    homes: Homes,
}

const CACHE_TTL: Duration = Duration::from_secs(60);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl RunAs {
    /// Parses `--run-as`. A worker started by root defaults to `same-name`, so jobs do not run as root by accident.
    ///
    /// # Errors
    /// The user does not exist or is the controller's, or switching users is requested and the worker is not root.
    pub fn parse(text: Option<&str>) -> anyhow::Result<RunAs> {
        let is_root = geteuid().is_root();
        let run_as = match text {
            None if is_root => RunAs::SameName,
            None | Some("agent") => RunAs::Agent,
            Some("same-name") => RunAs::SameName,
            Some("per-user") => RunAs::PerUser,
            Some(name) => RunAs::User(name.to_owned()),
        };
        if let Some(name) = run_as.shared_account() {
            let account = Account::find(name)?
                .with_context(|| format!("user `{name}` does not exist on this machine"))?;
            ensure!(
                !account.is_controller()?,
                "jobs cannot run as `{name}`, which can read the controller's files; choose another user, or per-user"
            );
        }
        ensure!(
            is_root || run_as == RunAs::Agent,
            "the worker must be started as root to run jobs as other users"
        );
        Ok(run_as)
    }

    /// Returns the name of the account that all jobs switch to, if there is one.
    pub(crate) fn shared_account(&self) -> Option<&str> {
        match self {
            RunAs::User(name) => Some(name),
            RunAs::Agent | RunAs::SameName | RunAs::PerUser => None,
        }
    }
}

impl Account {
    pub fn find(name: &str) -> io::Result<Option<Account>> {
        let Some(user) = User::from_name(name)? else { return Ok(None) };
        let groups = getgrouplist(&CString::new(name)?, user.gid)?;
        Ok(Some(Account {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
            groups: groups.into_iter().map(|group| group.as_raw()).collect(),
            home: user.dir.to_string_lossy().into_owned(),
            shell: user.shell.to_string_lossy().into_owned(),
            name: user.name,
        }))
    }

    /// Returns the environment variables that a login sets for this account.
    pub fn env(&self) -> [(String, String); 4] {
        [
            ("HOME", &self.home),
            ("LOGNAME", &self.name),
            ("SHELL", &self.shell),
            ("USER", &self.name),
        ]
        .map(|(name, value)| (name.to_owned(), value.clone()))
    }

    /// Returns a warning for the account's jobs if their home is a substitute.
    pub(crate) fn home_notice(&self) -> Option<String> {
        let Account { name, uid, home, .. } = self;
        is_substitute(home, *uid).then(|| format!(
            "the home directory of {name} does not exist on this worker, so HOME is `{home}`: log in there once, or mount the home"
        ))
    }

    fn is_controller(&self) -> io::Result<bool> {
        Ok(User::from_name(CONTROLLER)?.is_some_and(|it| it.uid.as_raw() == self.uid))
    }
}

impl Accounts {
    pub fn new(worker: WorkerName, run_as: RunAs) -> Accounts {
        Accounts { worker, run_as, cache: BTreeMap::new(), generation: 0, homes: Homes::default() }
    }

    /// Looks up the Unix account under which a job submitted by `user` runs. Returns `None` if jobs run as the worker's own user.
    /// Times out after a few seconds.
    ///
    /// # Errors
    /// The account is missing or not allowed, or the lookup fails.
    pub async fn of(&mut self, user: Option<&UserName>) -> Result<Option<Account>, Refusal> {
        if self.run_as == RunAs::Agent {
            return Ok(None);
        }
        let name = match (self.run_as.shared_account(), user) {
            (Some(name), _) => name.to_owned(),
            (None, Some(user)) => user.to_string(),
            (None, None) => {
                let reason = "the assignment does not say which user submitted the job";
                return Err(Refusal::NotNow(reason.to_owned()));
            }
        };
        let account = self.find(&name).await?;
        if account.uid == 0 && self.run_as == RunAs::SameName {
            return Err(Refusal::Never(format!(
                "{} does not run jobs as `{name}`, which has root privileges: submit as another user, or start the worker with --run-as agent",
                self.worker
            )));
        }
        Ok(Some(account))
    }

    /// Like [`of`](Self::of), for a job that is about to start. A home that does not exist yet is replaced by a substitute.
    pub(crate) async fn with_home(
        &mut self,
        user: Option<&UserName>,
    ) -> Result<Option<Account>, Refusal> {
        let Some(account) = self.of(user).await? else { return Ok(None) };
        let Account { name, uid, gid, home, .. } = &account;
        let home = self.homes.substitute(name, (*uid, *gid), home).await;
        Ok(Some(Account { home: home.unwrap_or(account.home), ..account }))
    }

    async fn find(&mut self, name: &str) -> Result<Account, Refusal> {
        let generation = private_account::generation();
        let is_current = std::mem::replace(&mut self.generation, generation) == generation;
        self.cache.retain(|_, (at, _)| is_current && at.elapsed() < CACHE_TTL);
        if let Some((_, account)) = self.cache.get(name) {
            return Ok(account.clone());
        }
        let (worker, run_as, wanted) = (self.worker.clone(), self.run_as.clone(), name.to_owned());
        let lookup = spawn_blocking(move || look_up(&worker, &run_as, wanted));
        let found = timeout(LOOKUP_TIMEOUT, lookup).await;
        let found =
            found.map_err(|_| lookup_failed(format!("timed out after {LOOKUP_TIMEOUT:?}")))?;
        let account = found.map_err(lookup_failed)??;
        self.cache.insert(name.to_owned(), (Instant::now(), account.clone()));
        Ok(account)
    }
}

fn look_up(worker: &WorkerName, run_as: &RunAs, mut name: String) -> Result<Account, Refusal> {
    if *run_as == RunAs::PerUser
        && !private_account::has_regular_account(&name).map_err(lookup_failed)?
    {
        name = private_account::ensure(&name).map_err(|error| {
            Refusal::Never(format!(
                "{worker} cannot set up an account for `{name}`: {error:#}; correct that, or create a regular account for the user"
            ))
        })?;
    }
    let account = Account::find(&name).map_err(lookup_failed)?.ok_or_else(|| {
        Refusal::Never(format!(
            "{worker} has no user `{name}` to run the job as; create the account, or change the worker's --run-as"
        ))
    })?;
    if account.is_controller().map_err(lookup_failed)? {
        return Err(Refusal::Never(format!(
            "{worker} does not run jobs as `{name}`, which can read the controller's files: submit as another user"
        )));
    }
    Ok(account)
}

fn lookup_failed(reason: impl Display) -> Refusal {
    Refusal::NotNow(format!("cannot look up user accounts on this worker: {reason}"))
}

/// Runs `work` with the file access of `account`, and this process's other privileges, such as the right to mount. The process must
/// have one thread. It loses its parent-death signal.
pub(crate) fn with_file_access<T>(
    account: Option<&Account>,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let Some(account) = account else { return work() };
    let own_groups = getgroups()?;
    set_thread_groups(&Vec::from_iter(account.groups.iter().copied().map(Gid::from_raw)))?;
    let own_ids = sys::replace_file_ids((account.uid, account.gid));
    let result = work();
    sys::replace_file_ids(own_ids);
    set_thread_groups(&own_groups)?;
    result
}

/// Permanently gives this process the rights of `account`. It must have one thread, because the system calls apply to one.
pub fn switch_user(account: Option<&Account>) -> io::Result<()> {
    let Some(account) = account else { return Ok(()) };
    let groups: Vec<Gid> = account.groups.iter().copied().map(Gid::from_raw).collect();
    let (user, group) = (Uid::from_raw(account.uid), Gid::from_raw(account.gid));
    set_thread_groups(&groups)?;
    set_thread_res_gid(group, group, group)?;
    Ok(set_thread_res_uid(user, user, user)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn resolve(run_as: RunAs, user: Option<&str>) -> Result<Option<String>, Refusal> {
        let mut accounts = Accounts::new(WorkerName::from("gpu1"), run_as);
        let account = accounts.of(user.map(UserName::from).as_ref()).await?;
        Ok(account.map(|account| format!("{} {}", account.name, account.home)))
    }

    fn never(reason: &str) -> Result<Option<String>, Refusal> {
        Err(Refusal::Never(reason.to_owned()))
    }

    #[tokio::test]
    async fn run_as_selects_the_account() {
        assert_eq!(resolve(RunAs::Agent, Some("ann")).await, Ok(None));
        let daemon = Ok(Some(String::from("daemon /usr/sbin")));
        assert_eq!(resolve(RunAs::SameName, Some("daemon")).await, daemon);
        assert_eq!(resolve(RunAs::User("daemon".into()), None).await, daemon);
        assert_eq!(
            resolve(RunAs::SameName, Some("no-such")).await,
            never(
                "gpu1 has no user `no-such` to run the job as; create the account, or change the worker's --run-as"
            )
        );
        assert!(matches!(resolve(RunAs::SameName, None).await, Err(Refusal::NotNow(_))));
    }

    #[tokio::test]
    async fn same_name_rejects_root() {
        assert_eq!(
            resolve(RunAs::SameName, Some("root")).await,
            never(
                "gpu1 does not run jobs as `root`, which has root privileges: submit as another user, or start the worker with --run-as agent"
            )
        );
    }
}
