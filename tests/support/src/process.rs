//! Signals, inspects and waits for processes.

use std::{
    ffi::OsString,
    fs,
    os::unix::ffi::OsStringExt as _,
    process::{Child, Output},
    sync::mpsc,
    time::Duration,
};

use crate::wait::{TIMEOUT, wait_until};

/// How long the pipes of a killed process may stay open. Its children can hold them indefinitely.
const KILLED_OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the signal `name`, such as `TERM`, to a process.
pub fn signal(pid: u32, name: &str) {
    let pid = rustix::process::Pid::from_raw(pid as i32).expect("a pid");
    let signal = match name {
        "KILL" => rustix::process::Signal::KILL,
        "TERM" => rustix::process::Signal::TERM,
        "INT" => rustix::process::Signal::INT,
        "STOP" => rustix::process::Signal::STOP,
        "CONT" => rustix::process::Signal::CONT,
        "USR1" => rustix::process::Signal::USR1,
        _ => panic!("no signal {name}"),
    };
    // The process may have exited already.
    let _ = rustix::process::kill_process(pid, signal);
}

/// Returns whether any thread of the process is alive. The main thread can be a zombie while others still hold files and locks.
pub fn alive(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    let state =
        |stat: String| stat.rsplit_once(')').and_then(|it| it.1.trim_start().chars().next());
    stats.filter_map(state).any(|state| !matches!(state, 'Z' | 'X'))
}

/// Returns a process's command line, which is empty if it is gone or a zombie.
pub fn argv(pid: u32) -> Vec<OsString> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = line.strip_suffix(&[0]).unwrap_or(&line);
    if line.is_empty() {
        return Vec::new();
    }
    line.split(|byte| *byte == 0).map(|word| OsString::from_vec(word.to_vec())).collect()
}

/// Waits for `child` to exit and returns its exit code.
#[track_caller]
pub fn exit_code(mut child: Child) -> Option<i32> {
    let mut ended = None;
    wait_until("the process has exited", || {
        ended = child.try_wait().expect("a child process");
        ended.is_some()
    });
    ended.and_then(|status| status.code())
}

/// Waits for `child` to exit and close its pipes, and returns its output.
///
/// # Panics
/// After [`TIMEOUT`]. The child is killed first.
#[track_caller]
pub fn wait_for_exit(child: Child) -> Output {
    let pid = child.id();
    let (sender, done) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    if let Ok(output) = done.recv_timeout(TIMEOUT) {
        return output.expect("a child process");
    }
    let command = argv(pid);
    signal(pid, "KILL");
    let output = done.recv_timeout(KILLED_OUTPUT_TIMEOUT).ok().and_then(Result::ok);
    let printed = output.as_ref().map(text).unwrap_or_default();
    panic!("{command:?} did not exit in time:\n{printed}");
}

/// Returns stdout followed by stderr.
pub fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}
