//! The files in a machine's directory, and who may read them.

use std::{
    fs::{self, File, Permissions, TryLockError},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{PermissionsExt as _, fchown, lchown, symlink},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use nix::unistd::User;
use serde::{Serialize, de::DeserializeOwned};

use crate::is_root;
use drigs_client::api::machines::{Management, files};
use drigs_client::durable;
use drigs_worker::system::machine::host_name;

/// The system account of the controller, under which no job runs.
pub const ACCOUNT: &str = "drigs-controller";

#[derive(Clone, Debug)]
pub struct Layout {
    pub root: PathBuf,
}

#[derive(Clone, Copy, Debug)]
pub enum Readers {
    Owner,
    Controller,
    Everyone,
}

macro_rules! entries {
    ($($(#[$doc:meta])* $name:ident = $path:expr,)+) => {
        impl Layout {
            $($(#[$doc])* pub fn $name(&self) -> PathBuf {
                self.root.join($path)
            })+

            /// Returns everything that DRIGS puts into the directory.
            pub fn entries(&self) -> Vec<PathBuf> {
                vec![$(self.$name()),+]
            }
        }
    };
}

entries! {
    settings = "machine.json",
    state = "state.json",
    status = "status.json",
    ca = "ca.pem",
    /// A link to the agent's program.
    agent_program = "drigs",
    programs = "programs",
    /// The package managers for projects.
    tools = "tools",
    controller_config = "controller-config",
    controller_launch = files::CONTROLLER_LAUNCH,
    worker_launch = "worker-launch.json",
    controller = "controller",
    /// The data of the machine's previous controller.
    retired = "controller-retired",
    /// The data of lineages that gave way, in one directory each.
    set_aside = "set-aside",
    /// Exists while the agent runs, and after it has crashed.
    agent_starts = "agent-starts.json",
    restoring = "controller-restoring",
    restore_source = "controller-restoring.source",
    worker = "worker",
    /// The jobs' temporary files, if the owner has chosen this directory.
    job_temp = "job-tmp",
    /// The proxy and certificate variables that setup has found.
    network = "network.json",
    /// The names and addresses that bypass the proxy.
    hosts = "cluster-hosts",
    backups = "backups",
    /// Exists from the first step of a new installation until the settings are written.
    incomplete = "drigs-setup-incomplete",
}

impl Layout {
    pub fn at(root: PathBuf) -> Layout {
        Layout { root }
    }

    /// Returns the directory that root uses without `--dir`.
    pub fn system() -> Layout {
        Layout::at(PathBuf::from("/var/lib/drigs"))
    }

    /// Returns the default directory of an account other than root. It has the host's name, because machines may share a home.
    pub fn personal() -> anyhow::Result<Layout> {
        Ok(Layout::at(user_dir("XDG_STATE_HOME", ".local/state")?.join("drigs").join(host_name())))
    }

    /// Returns the host whose [personal](Layout::personal) directory this is, if it is one.
    pub fn personal_host(&self) -> Option<&str> {
        let is_in_state = self.root.parent() == Layout::personal().ok()?.root.parent()
            || self.root.ends_with(Path::new(".local/state/drigs").join(host_name()));
        self.root.file_name()?.to_str().filter(|_| is_in_state)
    }

    /// The private homes, if the owner has chosen this directory. Like their accounts, they outlast the installation.
    pub fn job_homes(&self) -> PathBuf {
        self.root.join("job-homes")
    }

    /// Whether `path` is this directory, or a link to it.
    pub fn is_at(&self, path: &Path) -> bool {
        path == self.root
            || path.canonicalize().is_ok_and(|it| self.root.canonicalize().ok() == Some(it))
    }

    pub fn management(&self) -> PathBuf {
        self.controller_config().join(Management::FILE)
    }

    pub fn secret(&self) -> PathBuf {
        self.controller_config().join("secret")
    }

    /// The controller's certificate and key, in one file so that they change together.
    pub fn certificate(&self) -> PathBuf {
        self.controller_config().join("controller.pem")
    }

    pub fn program(&self, hash: &str) -> PathBuf {
        self.root.join(files::program(hash))
    }

    pub fn committed_program(&self) -> PathBuf {
        self.root.join(files::COMMITTED_PROGRAM)
    }

    pub fn asking(&self) -> PathBuf {
        self.root.join(files::ASKING)
    }

    /// The attempts of lineages that gave way. They stay in the worker's directory, which may be on another file system.
    pub fn set_aside_attempts(&self) -> PathBuf {
        self.worker().join("set-aside")
    }

    pub fn lineage(&self) -> PathBuf {
        self.shared_file(files::LINEAGE)
    }

    pub fn moved(&self) -> PathBuf {
        self.shared_file(files::MOVED)
    }

    /// Returns who may read those two files. Only a candidate has the controller's account.
    pub fn config_readers(&self) -> Readers {
        if self.secret().exists() { Readers::Controller } else { Readers::Owner }
    }

    /// Returns `path` on a machine that may run a controller. Other machines keep the file in the worker's directory.
    fn shared_file(&self, path: &str) -> PathBuf {
        match self.secret().exists() {
            true => self.root.join(path),
            false => self.worker().join(Path::new(path).file_name().unwrap_or_default()),
        }
    }

    /// Stores a program, and returns its hash.
    pub fn add_program(&self, bytes: &[u8]) -> anyhow::Result<String> {
        let hash = blake3::hash(bytes).to_string();
        create_dir(&self.programs(), Readers::Everyone)?;
        create_dir(&self.programs().join(&hash), Readers::Everyone)?;
        // A running worker starts its helpers from its own path, so an intact file stays.
        if fs::read(self.program(&hash)).ok().as_deref() != Some(bytes) {
            replace(&self.program(&hash), bytes, (0o755, None))?;
        }
        Ok(hash)
    }

    /// Takes the lock that a command holds while it changes the machine.
    pub fn lock_for_command(&self) -> anyhow::Result<File> {
        try_lock(&self.root)?.context(
            "another `drigs init`, `join` or `leave` is running on this machine; wait for it",
        )
    }

    /// Takes the lock that the agent holds while it runs.
    pub fn lock_for_agent(&self) -> anyhow::Result<Option<File>> {
        try_lock(&self.controller_config())
    }

    pub fn is_agent_running(&self) -> bool {
        matches!(self.lock_for_agent(), Ok(None))
    }
}

impl Readers {
    /// Returns the mode of a directory, and its group.
    fn access(self) -> anyhow::Result<(u32, Option<u32>)> {
        Ok(match self {
            Readers::Controller if is_root() => (0o750, Some(account()?.gid.as_raw())),
            Readers::Controller | Readers::Owner => (0o700, None),
            Readers::Everyone => (0o755, None),
        })
    }
}

pub fn account() -> anyhow::Result<User> {
    User::from_name(ACCOUNT)?
        .with_context(|| format!("the account {ACCOUNT} is missing; run `drigs join` again"))
}

/// Returns the directory that an XDG variable names, or its default below the home directory.
pub fn user_dir(variable: &str, default: &str) -> anyhow::Result<PathBuf> {
    let read = |name| std::env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
    read(variable).or_else(|| Some(read("HOME")?.join(default))).context("HOME is not set")
}

fn try_lock(path: &Path) -> anyhow::Result<Option<File>> {
    let file = File::open(path).with_context(|| cannot("open", path))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| {
            format!("cannot lock {}; choose a --dir on a local disk", path.display())
        }),
    }
}

pub fn create_dir(path: &Path, readers: Readers) -> anyhow::Result<()> {
    let (mode, group) = readers.access()?;
    let create = || {
        fs::create_dir_all(path)?;
        lchown(path, None, group)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        sync_parent(path)
    };
    create().with_context(|| cannot("create", path))
}

/// Replaces a file atomically and durably.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>, readers: Readers) -> anyhow::Result<()> {
    let (mode, group) = readers.access()?;
    replace(path, bytes.as_ref(), (mode & 0o666, group))
}

fn replace(path: &Path, bytes: &[u8], (mode, group): (u32, Option<u32>)) -> anyhow::Result<()> {
    let write = |file: &mut File| fchown(&*file, None, group).and_then(|()| file.write_all(bytes));
    durable::replace_with(path, mode, write).with_context(|| cannot("write", path))
}

/// Writes a value as JSON unless the file has it already, and returns whether it wrote.
pub fn save(path: &Path, value: &impl Serialize, readers: Readers) -> anyhow::Result<bool> {
    let bytes = serde_json::to_vec_pretty(value)?;
    if fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(false);
    }
    write(path, bytes, readers).map(|()| true)
}

pub fn load<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let bytes = fs::read(path).with_context(|| cannot("read", path))?;
    serde_json::from_slice(&bytes).with_context(|| format!("{} is damaged", path.display()))
}

pub fn load_if_present<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    path.try_exists().with_context(|| cannot("read", path))?.then(|| load(path)).transpose()
}

/// Makes `path` a symbolic link to `target`, and returns whether it was not one yet.
pub fn link(path: &Path, target: &Path) -> anyhow::Result<bool> {
    if fs::read_link(path).is_ok_and(|old| old == target) {
        return Ok(false);
    }
    let draft = path.with_extension("new");
    remove(&draft)?;
    symlink(target, &draft).with_context(|| cannot("create", &draft))?;
    rename(&draft, path).map(|()| true)
}

pub fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::rename(from, to).and_then(|()| sync_parent(to)).with_context(|| cannot("move", from))
}

/// Deletes a file, link or directory tree, if it exists.
pub fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => drigs_worker::remove_tree(path),
        Ok(_) | Err(_) => fs::remove_file(path),
    };
    removed.with_context(|| cannot("delete", path))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn cannot(verb: &str, path: &Path) -> String {
    format!("cannot {verb} {}", path.display())
}
