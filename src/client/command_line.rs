//! Takes credentials out of a daemon's command line, which every account of the machine can read.

use std::{
    fs::{self, File},
    iter::successors,
    ops::Range,
    os::unix::fs::FileExt as _,
    thread,
    time::Duration,
};

use anyhow::{Context as _, bail};

use crate::proc;

/// A shell that starts a daemon in the background gets this long to exit.
const PARENT_EXIT: Duration = Duration::from_secs(1);
const REMEDY: &str = "pass a join string on standard input (`-` in its place), a token or secret with --token-file, and any other value in its variable";

/// Overwrites the credentials among this process's arguments. Call it after parsing them.
///
/// # Errors
/// They cannot be overwritten, or a parent process such as `sudo` has a copy.
pub fn conceal_credentials() -> anyhow::Result<()> {
    let Ok(line) = fs::read("/proc/self/cmdline") else { return Ok(()) };
    let found = credentials(&line);
    if found.is_empty() {
        return Ok(());
    }
    let overwrite = || {
        let start = proc::stat("self").and_then(|it| it.arg_start).context("it has no address")?;
        let memory = File::options().write(true).open("/proc/self/mem")?;
        for range in &found {
            memory.write_all_at(&vec![b'*'; range.len()], start + range.start as u64)?;
        }
        anyhow::Ok(())
    };
    if let Err(error) = overwrite() {
        bail!("cannot hide the credential in the command line from other users: {error}; {REMEDY}");
    }
    let values = Vec::from_iter(found.into_iter().map(|it| String::from_utf8_lossy(&line[it])));
    let holder = || {
        let parent = |it: &proc::Stat| proc::stat(it.ppid);
        successors(proc::stat("self"), parent).skip(1).find(|process| {
            let arguments = proc::strings(process.pid, "cmdline").unwrap_or_default().join(" ");
            values.iter().any(|it| has_copy(&arguments, it))
        })
    };
    if holder().is_some() {
        thread::sleep(PARENT_EXIT);
    }
    match holder() {
        Some(proc::Stat { comm, pid, .. }) => bail!(
            "the credential would stay in the command line of `{comm}` (process {pid}), where other users and their jobs can read it; {REMEDY}"
        ),
        None => Ok(()),
    }
}

/// Finds the values of `--token`, join strings and URLs with a password, in arguments that each end with a zero byte.
fn credentials(line: &[u8]) -> Vec<Range<usize>> {
    let (mut found, mut start, mut previous) = (Vec::new(), 0, &b""[..]);
    for argument in line.split(|it| *it == 0) {
        let equals =
            argument.iter().position(|it| *it == b'=').filter(|_| argument.starts_with(b"--"));
        let (flag, value) =
            equals.map_or((previous, argument), |at| (&argument[..at], &argument[at + 1..]));
        let text = String::from_utf8_lossy(value);
        let has_password = text.contains('@') && (flag == b"--proxy" || text.contains("://"));
        let end = start + argument.len();
        if !value.is_empty() && (flag == b"--token" || text.contains("drigs1_") || has_password) {
            found.push(end - value.len()..end);
        }
        (start, previous) = (end + 1, argument);
    }
    found
}

/// Whether a parent's `arguments` have the credential. A short token can occur there by chance, so it counts only with its flag.
fn has_copy(arguments: &str, credential: &str) -> bool {
    const UNIQUE_LEN: usize = 16;
    let credential = credential.trim();
    let is_telling =
        credential.len() >= UNIQUE_LEN || credential.contains('@') || arguments.contains("--token");
    !credential.is_empty() && is_telling && arguments.contains(credential)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, expected: &[&str]) {
        let bytes = line.replace(' ', "\0") + "\0";
        let found = Vec::from_iter(credentials(bytes.as_bytes()).into_iter().map(|it| &line[it]));
        assert_eq!(found, expected);
    }

    #[test]
    fn finds_credentials_and_nothing_else() {
        check("w --join drigs1_abc --name a", &["drigs1_abc"]);
        check("w --join=drigs1_abc --token=a=b", &["drigs1_abc", "a=b"]);
        check("c --token YWJj== --id 1", &["YWJj=="]);
        check(
            "w --proxy u:p@h:1 --worker-env https_proxy=http://u:p@h",
            &["u:p@h:1", "https_proxy=http://u:p@h"],
        );
        check("w --join a:7070 --token-file f --proxy http://h:1 --label mail=a@b --token", &[]);
    }

    #[test]
    fn a_chance_match_in_a_parent_is_no_copy() {
        assert!(has_copy("sh -c drigs --token='test' &", "test"));
        assert!(has_copy("start.sh drigs1_0123456789", "drigs1_0123456789"));
        assert!(!has_copy("cargo test", "test") && !has_copy("drigs --token x", " "));
    }
}
