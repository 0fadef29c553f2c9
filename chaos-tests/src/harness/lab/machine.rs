//! A machine of a lab: namespaces for its network, processes, mounts and host name, a boot id, and a disk that outlasts them.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;

use super::clock::{self, Clock};
use crate::harness::{
    cluster::PORT,
    process::{self, log_since, run},
    tmpfs,
};

pub struct Machine {
    pub name: String,
    /// The last byte of its address, from the next boot on.
    pub host: u8,
    disk: PathBuf,
    power: Option<Power>,
}

/// The processes of a machine that is on.
struct Power {
    unshare: Child,
    /// The first process of its namespaces. All others end with it.
    init: u32,
    /// The `drigs init` or `drigs join` with `--foreground`, and the length of the log at its start.
    service: Option<(Child, u64)>,
}

/// These paths are the same for the harness and on all machines.
pub const RECORD: &str = "/run/lab/record";
pub const DRIGS: &str = "/run/lab/bin/drigs";
pub const CHAOS: &str = "/run/lab/bin/chaos";
/// Memory for the machines' disks and other files that are no part of the record.
pub const SCRATCH: &str = "/run/lab/scratch";
pub const PATH: &str = "/run/lab/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The address of the harness, and the machines' default route.
const GATEWAY: &str = "10.77.0.254";
const READY_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments: the record's directory, `drigs`, `chaos` and [`GATEWAY`].
const PREPARE: &str = r#"
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/lab/bin /run/lab/record /run/lab/scratch
touch /run/lab/bin/drigs /run/lab/bin/chaos
mount --bind "$1" /run/lab/record
mount --bind "$2" /run/lab/bin/drigs
mount --bind "$3" /run/lab/bin/chaos
ip link set lo up
ip link add lan type bridge
ip address add "$4/24" dev lan
ip link set lan address 02:77:00:00:00:fe up
"#;

/// The shell script that runs as a machine's init process. Its arguments are the host name and the directory that is its disk.
const BOOT: &str = r#"
hostname "$1"
cd "$2"
mkdir -p etc work home root tmp
chmod 1777 tmp
cat /proc/sys/kernel/random/uuid >boot_id
mount --bind boot_id /proc/sys/kernel/random/boot_id
mount -t overlay -o "lowerdir=/etc,upperdir=$2/etc,workdir=$2/work" none /etc
mount -t sysfs none /sys
mount --bind lib /var/lib
mount --bind home /home
mount --bind root /root
mount --bind tmp /tmp
mount --bind tmp /var/tmp
mount -t tmpfs none /var/log
# The host's Docker daemon is out of reach, and each worker would keep calling it.
for client in $(type -ap docker); do mount --bind /dev/null "$client"; done
mkdir -p /var/log/run/lab
mount --rbind /run/lab /var/log/run/lab
mount --rbind /var/log/run /run
id job >/dev/null 2>&1 || useradd --create-home job
echo booted
while :; do sleep 1000 & wait; done
"#;

/// Sets up the network and the shared paths in this process's namespaces.
///
/// # Errors
/// Fails if a mount or the bridge cannot be created.
pub fn prepare_namespaces(record: &Path, drigs: &Path, chaos: &Path) -> anyhow::Result<()> {
    let [record, drigs, chaos] = [record, drigs, chaos].map(Path::to_string_lossy);
    run("sh", &["-ec", PREPARE, "sh", &record, &drigs, &chaos, GATEWAY])
}

impl Machine {
    /// Creates a machine that is off, with an empty disk.
    pub fn new(name: String, host: u8) -> anyhow::Result<Machine> {
        let disk = Path::new(SCRATCH).join(&name);
        let lib = disk.join("lib");
        fs::create_dir_all(&lib)?;
        run("mount", &["-t", "tmpfs", "-o", "mode=755", "none", &lib.to_string_lossy()])?;
        tmpfs::free(&lib)?;
        Clock::install(&disk.join("etc"))?;
        Ok(Machine { name, host, disk, power: None })
    }

    pub fn ip(&self) -> String {
        format!("10.77.0.{}", self.host)
    }

    pub fn address(&self) -> String {
        format!("{}:{PORT}", self.ip())
    }

    /// Returns the file system that the machine has at `/var/lib`.
    pub fn lib(&self) -> PathBuf {
        self.disk.join("lib")
    }

    /// Returns the directory that the machine has at `/var/lib/drigs`.
    pub fn dir(&self) -> PathBuf {
        self.lib().join("drigs")
    }

    pub fn controller_dir(&self) -> PathBuf {
        self.dir().join("controller")
    }

    /// Only the machines of a small lab follow this clock.
    pub fn clock(&self) -> Clock {
        Clock::of_machine(&self.disk.join("etc"))
    }

    /// Returns the time that the machine's processes see, in UTC and in a format of date(1).
    pub fn date(&self, format: &str) -> anyhow::Result<String> {
        Ok(self.run(&["date", "-u", &format!("+{format}")], 30)?.trim().to_owned())
    }

    pub fn is_on(&self) -> bool {
        self.power.is_some()
    }

    /// Switches the machine on, without DRIGS and with its cable unplugged.
    pub fn boot(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc"]);
        for name in clock::VARIABLES {
            command.env_remove(name);
        }
        command.args(["bash", "-ec", BOOT, "bash", &self.name]).arg(&self.disk);
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(self.open_log()?);
        let mut unshare = command.spawn().context("cannot run unshare")?;
        let mut line = String::new();
        BufReader::new(unshare.stdout.take().expect("it is piped")).read_line(&mut line)?;
        let init = process::children(unshare.id()).pop().filter(|_| line == "booted\n");
        let init = init.with_context(|| format!("{} does not boot; see its log", self.name))?;
        self.power = Some(Power { unshare, init, service: None });
        // An address keeps its MAC address, so that the others' ARP caches stay valid.
        let (mac, pid) = (format!("02:77:00:00:00:{:02x}", self.host), init.to_string());
        run(
            "ip",
            &[
                "link", "add", &self.name, "up", "type", "veth", "peer", "eth0", "address", &mac,
                "netns", &pid,
            ],
        )?;
        let script = format!(
            "ip link set lo up; ip address add {}/24 dev eth0; ip link set eth0 up; ip route add default via {GATEWAY}",
            self.ip()
        );
        self.run(&["sh", "-ec", &script], 30).map(drop)
    }

    pub fn plug(&self) -> anyhow::Result<()> {
        run("ip", &["link", "set", &self.name, "master", "lan"])
    }

    /// Removes the link first, so that the others see no connection close. Unsynced writes survive.
    pub fn power_off(&mut self) -> anyhow::Result<()> {
        let Some(Power { mut unshare, init, service }) = self.power.take() else { return Ok(()) };
        run("ip", &["link", "delete", &self.name])?;
        process::send(init, Signal::KILL)?;
        unshare.wait()?;
        service.map(|(mut child, _)| child.wait()).transpose()?;
        Ok(writeln!(self.open_log()?, "chaos: power off")?)
    }

    /// Stops the machine's controller, if it runs, for the time of `work`.
    pub fn pause_controller(
        &self,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Some(power) = &self.power else { return work() };
        let namespace = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let mut all = process::find_by_args(&["controller"]).into_iter().map(|(pid, _)| pid);
        let pid = all.find(|pid| namespace(*pid) == namespace(power.init));
        let pid = pid.with_context(|| format!("{} runs no controller", self.name))?;
        process::send(pid, Signal::STOP)?;
        let result = work();
        process::send(pid, Signal::CONT).and(result)
    }

    /// Deletes everything on the disk of a machine that is off.
    pub fn wipe(&self) -> anyhow::Result<()> {
        let disk = self.disk.to_string_lossy();
        run("find", &[&disk, "-mindepth", "2", "-delete"])
    }

    /// Starts `drigs` with these arguments and `--foreground`, and writes `input` to it.
    pub fn start(&mut self, args: &[&str], input: &str) -> anyhow::Result<()> {
        let mut log = self.open_log()?;
        writeln!(log, "chaos: drigs {}", args.join(" "))?;
        let offset = log.metadata()?.len();
        let mut command = self.command()?;
        command.arg("drigs").args(args).arg("--foreground");
        let mut child =
            command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn()?;
        child.stdin.take().expect("it is piped").write_all(input.as_bytes())?;
        self.power.as_mut().expect("it has a command").service = Some((child, offset));
        Ok(())
    }

    /// Waits until the command of [`Machine::start`] says that the machine is ready.
    pub fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let (log, deadline) = (self.log(), Instant::now() + READY_TIMEOUT);
        let service = self.power.as_mut().and_then(|power| power.service.as_mut());
        let (child, offset) = service.context("DRIGS was not started")?;
        loop {
            let has_ended = child.try_wait()?.is_some();
            let printed = log_since(&log, *offset);
            if printed.contains(" is ready: ") {
                return Ok(());
            }
            if has_ended || Instant::now() > deadline {
                bail!("{} did not become ready: {}", self.name, last_line(&printed));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Runs a command on the machine for at most `seconds`, and returns its stdout.
    pub fn run(&self, words: &[&str], seconds: u32) -> anyhow::Result<String> {
        let mut command = self.command()?;
        let output = command.args(["timeout", &seconds.to_string()]).args(words).output()?;
        self.open_log()?.write_all(&output.stderr)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "`{}` on {} {}: {}",
            words.join(" "),
            self.name,
            process::describe(output.status),
            last_line(&stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn command(&self) -> anyhow::Result<Command> {
        let power = self.power.as_ref().with_context(|| format!("{} is off", self.name))?;
        let mut command = Command::new("nsenter");
        command.args(["--target", &power.init.to_string()]);
        command.args(["--net", "--mount", "--uts", "--ipc", "--pid"]).env_clear();
        command.envs([("PATH", PATH), ("HOME", "/root"), ("USER", "root")]);
        command.envs([("DRIGS_NO_TOOLS", "1"), ("NO_COLOR", "1")]);
        Ok(command)
    }

    fn log(&self) -> PathBuf {
        Path::new(RECORD).join("logs").join(format!("{}.log", self.name))
    }

    fn open_log(&self) -> anyhow::Result<File> {
        File::options().create(true).append(true).open(self.log()).context("cannot write a log")
    }
}

pub fn last_line(text: &str) -> &str {
    text.lines().next_back().unwrap_or_default()
}
