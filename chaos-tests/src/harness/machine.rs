//! A worker's machine in a run with `--failover`: its disk, its boot id, and a cgroup that holds all of its processes.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};

use super::{
    loop_disk::{self, LoopDisk},
    process::{self, Program},
};

/// Dropping a machine kills its processes.
pub struct Machine {
    pub disk: LoopDisk,
    /// Whether the worker sees a cgroup hierarchy. The harness uses the machine's cgroup in either case.
    pub has_cgroups: bool,
    hierarchy: PathBuf,
    cgroup: PathBuf,
    boot_id: PathBuf,
}

/// A worker without a Docker daemon runs the client every 5 s, which is much CPU time for dozens of workers.
const HIDE_DOCKER: &str =
    r#"if docker=$(command -v docker); then mount --bind /bin/false "$docker"; fi"#;
const KILL_TIMEOUT: Duration = Duration::from_secs(45);

impl Machine {
    /// Creates the machine of worker `number`, with its disk at `data_dir`. Odd numbers have cgroups.
    ///
    /// # Errors
    /// Fails without cgroup v2 or loop devices.
    pub fn create(dir: &Path, data_dir: &Path, prefix: &str, number: u8) -> anyhow::Result<Self> {
        let unified = loop_disk::mounts()?.into_iter().find(|(.., kind)| kind == "cgroup2");
        let hierarchy = PathBuf::from(unified.context("--failover needs a cgroup v2 mount")?.1);
        let dir = dir.join("machines");
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let machine = Machine {
            disk: LoopDisk::create(&dir.join(loop_disk::image_name(prefix, number)), data_dir)?,
            has_cgroups: number % 2 == 1,
            cgroup: hierarchy.join(format!("{prefix}-chaos-w{number}")),
            hierarchy,
            boot_id: dir.join(format!("w{number}.boot_id")),
        };
        // An interrupted run may have left the cgroup behind.
        machine.power_off()?;
        machine.boot()?;
        Ok(machine)
    }

    /// Returns a program that runs `program` on this machine, with the same pid. Its priority is lowered, so that dozens of
    /// workers cannot starve the controllers.
    pub fn wrap(&self, program: Program) -> Program {
        let cgroups = if self.has_cgroups { "mount -t cgroup2 none /sys/fs/cgroup;" } else { "" };
        let mounts = format!(
            r#"mount --bind "$0" /proc/sys/kernel/random/boot_id; umount -R /sys/fs/cgroup; {cgroups} {HIDE_DOCKER}; exec "$@""#
        );
        let text = |path: &Path| path.display().to_string();
        let (cgroup, boot_id, path) =
            (text(&self.cgroup), text(&self.boot_id), text(&program.path));
        let join = ["-ec", r#"echo $$ >"$0/cgroup.procs"; exec nice -n 5 "$@""#, &cgroup];
        let isolate = ["unshare", "--mount", "--cgroup", "sh", "-ec", &mounts, &boot_id, &path];
        let words = join.into_iter().chain(isolate).map(str::to_owned);
        let arguments = words.chain(program.arguments).collect();
        Program { path: PathBuf::from("sh"), arguments, ..program }
    }

    /// Freezes or thaws all of the machine's processes at once.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be written.
    pub fn set_suspended(&self, is_suspended: bool) -> anyhow::Result<()> {
        self.write("cgroup.freeze", if is_suspended { "1" } else { "0" })
    }

    /// Moves a process out of its job's cgroup, as `systemd-run --scope` does.
    ///
    /// # Errors
    /// Fails if the process is gone.
    pub fn move_out_of_job_cgroup(&self, pid: u32) -> anyhow::Result<()> {
        self.write("cgroup.procs", &pid.to_string())
    }

    /// Returns whether a process is stopped by a signal, or frozen with its cgroup.
    pub fn is_paused(&self, pid: u32) -> bool {
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/"));
        matches!(process::state(pid), Some('T' | 't'))
            || own.is_some_and(|own| has_event(&self.hierarchy.join(own), "frozen 1"))
    }

    /// Kills all processes, mounts the disk anew, and changes the boot id.
    ///
    /// # Errors
    /// Fails if a process survives, or the disk cannot be mounted.
    pub fn reboot(&self) -> anyhow::Result<()> {
        self.power_off()?;
        self.disk.remount()?;
        self.boot()
    }

    /// Ends a suspend, and heals a hung or full disk.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be written.
    pub fn heal(&self) -> anyhow::Result<()> {
        self.disk.heal();
        self.set_suspended(false)
    }

    fn boot(&self) -> anyhow::Result<()> {
        fs::write(&self.boot_id, format!("{}\n", uuid::Uuid::new_v4()))
            .context("cannot write a boot id")?;
        fs::create_dir(&self.cgroup)
            .with_context(|| format!("cannot create {}", self.cgroup.display()))
    }

    fn power_off(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.cgroup.exists() {
            self.write("cgroup.kill", "1")?;
            std::thread::sleep(Duration::from_millis(20));
            if let Err(error) = remove_cgroup(&self.cgroup) {
                let name = self.cgroup.display();
                ensure!(Instant::now() < deadline, "cannot remove {name}: {error}");
            }
        }
        Ok(())
    }

    fn write(&self, file: &str, value: &str) -> anyhow::Result<()> {
        let path = self.cgroup.join(file);
        fs::write(&path, value).with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // A process that waits for a hung disk cannot be killed.
        self.disk.heal();
        if let Err(error) = self.power_off() {
            eprintln!("chaos: {error:#}");
        }
    }
}

fn has_event(cgroup: &Path, event: &str) -> bool {
    fs::read_to_string(cgroup.join("cgroup.events")).is_ok_and(|events| events.contains(event))
}

fn remove_cgroup(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup(&entry.path())?;
        }
    }
    fs::remove_dir(path)
}
