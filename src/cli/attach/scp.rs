//! `drigs scp-names-home`: tells the entry of `drigs ssh-config` whether the calling `scp` was given a path that starts with `~`.
//!
//! `scp` removes the `~/`, because it expects SFTP to start at home. A job's starts in its working directory, and only the command line
//! of `scp` shows which one is meant.

use std::{iter, os::unix::process::parent_id, path::Path, process::Command};

use crate::Failure;
use drigs_client::{proc, telemetry::print_stderr};

/// A shell, `ssh`, and `scp`.
const MAX_ANCESTORS: usize = 3;

/// Succeeds if SFTP must start at home.
pub fn run(host: &str) -> Result<(), Failure> {
    let ancestors = iter::successors(process(parent_id()), |(parent, _)| process(*parent));
    let is_scp =
        |words: &Vec<String>| words.first().is_some_and(|it| Path::new(it).ends_with("scp"));
    let words = ancestors.take(MAX_ANCESTORS).map(|it| it.1).find(is_scp).unwrap_or_default();
    let operands = words.iter().filter_map(|it| it.split_once(':'));
    let paths =
        operands.filter(|(at, path)| at.rsplit('@').next() == Some(host) && !path.starts_with('/'));
    let (home, relative): (Vec<_>, Vec<_>) =
        paths.partition(|(_, path)| Path::new(path).starts_with("~"));
    match (home.is_empty(), relative.is_empty()) {
        (false, true) => return Ok(()),
        (false, false) => print_stderr(format_args!(
            "drigs: warning: beside a relative path, scp takes `~` for the job's working directory; copy them separately"
        )),
        (true, _) => {}
    }
    Err(Failure::failed(""))
}

/// Returns the parent and the command line of a process.
fn process(pid: u32) -> Option<(u32, Vec<String>)> {
    if let Some(stat) = proc::stat(pid) {
        return Some((stat.ppid.cast_unsigned(), proc::strings(pid, "cmdline")?));
    }
    let listed = Command::new("ps")
        .args(["-ww", "-oppid=", "-oargs=", "-p", &pid.to_string()])
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&listed.stdout);
    let mut words = text.split_whitespace().map(String::from);
    Some((words.next()?.parse().ok()?, words.collect()))
}
