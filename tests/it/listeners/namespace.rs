//! An isolated machine for tests: network, mount and PID namespaces with only a loopback interface.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
};

use tempfile::TempDir;

use crate::lab::{DRIGS, text, wait_until};

/// Addresses of the namespace that are not loopback addresses.
pub const EXTERNAL_V4: &str = "10.77.0.1";
pub const EXTERNAL_V6: &str = "[fd77::1]";

/// Dropping the namespace ends every process in it.
pub struct Namespace {
    dir: TempDir,
    /// `unshare`, whose child is PID 1 and exits when its input closes.
    holder: Child,
    services: Vec<Child>,
}

/// Bind mounts make the program and the Python package readable for every user, wherever the checkout is.
const SETUP: &str = r#"
ip link set lo up; ip addr add 10.77.0.1/32 dev lo; ip addr add fd77::1/128 dev lo nodad
mkdir -m 755 bin python; touch bin/drigs; mount --bind "$1" bin/drigs; mount --bind "$2" python
touch ready; read -r _
"#;

impl Namespace {
    /// Reports a skipped test and returns `None` without the permission to create namespaces.
    pub fn new() -> Option<Namespace> {
        let flags = ["--net", "--mount", "--pid", "--fork", "--mount-proc"];
        let probe = Command::new("unshare").args(flags).args(["ip", "link"]).output();
        if !probe.is_ok_and(|output| output.status.success()) {
            test_support::skip("needs root: cannot create namespaces with `unshare` and `ip`");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o1777)).unwrap();
        let holder = Command::new("unshare")
            .args(flags)
            .args(["bash", "-ec", SETUP, "setup", DRIGS])
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python"))
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let namespace = Namespace { dir, holder, services: Vec::new() };
        wait_until("the namespace is set up", || namespace.path("ready").exists());
        Some(namespace)
    }

    /// A path in the working directory of all commands.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn command(&self, user: &str, script: &str) -> Command {
        let holder = self.holder.id();
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &holder.to_string(), "--net", "--mount", "--wd"])
            .arg(format!("--pid=/proc/{holder}/ns/pid_for_children"))
            .args(["setpriv", "--reuid", user, "--regid", "65534", "--clear-groups"])
            .args(["sh", "-ec", script])
            .env_clear()
            .env("PATH", path)
            .env("HOME", self.dir.path())
            .env("PYTHONPATH", self.path("python"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::null());
        command
    }

    /// Runs a shell script as `user`.
    pub fn run(&self, user: &str, script: &str) -> Output {
        self.command(user, script).output().unwrap()
    }

    /// Runs a shell script that must exit with `code`, and returns its output.
    #[track_caller]
    pub fn expect(&self, code: i32, user: &str, script: &str) -> String {
        let output = self.run(user, script);
        assert_eq!(output.status.code(), Some(code), "{user}: {script}\n{}", text(&output));
        text(&output)
    }

    /// Starts `command` in the background, with its output in `NAME.log` and its pid in `NAME.pid`.
    pub fn start(&mut self, name: &str, user: &str, command: &str) {
        let log = File::create(self.path(&format!("{name}.log"))).unwrap();
        let mut command = self.command(user, &format!("echo $$ >{name}.pid; exec {command}"));
        self.services.push(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    /// Sends `signal` to the process that [`Namespace::start`] started as `name`, and waits for its end.
    pub fn stop(&self, name: &str, signal: &str) {
        let kill = |signal| self.run("root", &format!("kill -{signal} $(cat {name}.pid)")).status;
        assert!(kill(signal).success(), "{}", self.read(&format!("{name}.log")));
        wait_until("the process has ended", || !kill("0").success());
    }

    /// Waits until `script` succeeds for root.
    #[track_caller]
    pub fn wait_for(&self, script: &str) {
        wait_until(script, || self.run("root", script).status.success());
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // `wait` closes the holder's input first.
        for child in [&mut self.holder].into_iter().chain(&mut self.services) {
            let _ = child.wait();
        }
    }
}
