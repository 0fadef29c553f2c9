//! Login shells in a job: reading the environment of one, and keeping Slurm's commands on the path of one.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs,
    io::{self, Read as _},
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use crate::cli::slurm::context::variable;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the user's login shell and returns its exported variables.
pub fn environment() -> io::Result<BTreeMap<OsString, OsString>> {
    let is_shell = |path: &String| path.ends_with("sh") && Path::new(path).exists();
    let shell = variable("SHELL").filter(is_shell).unwrap_or_else(|| String::from("/bin/sh"));
    // A leading `-` in the name makes any shell a login shell. The first NUL ends what the profile itself prints.
    let mut child = Command::new(&shell)
        .arg0(format!("-{}", shell.rsplit('/').next().unwrap_or("sh")))
        .args(["-c", r"printf '\0'; exec env -0"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut output = child.stdout.take().expect("stdout is a pipe");
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        sender.send(output.read_to_end(&mut bytes).map(|_| bytes))
    });
    let bytes = receiver.recv_timeout(LOGIN_TIMEOUT);
    let _ = child.kill();
    let _ = child.wait();
    let timed_out = format!("`{shell}` did not finish within {} s", LOGIN_TIMEOUT.as_secs());
    let bytes = bytes.map_err(|_| io::Error::other(timed_out))??;
    let pair = |entry: &[u8]| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        Some((OsStr::from_bytes(name).to_owned(), OsStr::from_bytes(&value[1..]).to_owned()))
    };
    Ok(bytes.split(|byte| *byte == 0).skip(1).filter_map(pair).collect())
}

/// Whether a command starts bash as a login shell, as for a script with `#!/bin/bash -l`.
pub fn is_login_bash(program: &OsStr, args: &[OsString]) -> bool {
    let words = [program].into_iter().chain(args.first().map(OsString::as_os_str));
    let words: Vec<&str> =
        words.filter_map(OsStr::to_str).flat_map(str::split_whitespace).collect();
    let is_login = |word: &&str| {
        *word == "--login"
            || (word.starts_with('-') && !word.starts_with("--") && word.contains('l'))
    };
    words.iter().any(|word| word.rsplit('/').next() == Some("bash")) && words.iter().any(is_login)
}

/// Writes a file for `BASH_ENV` that puts the directory `commands` first on the path, and returns the file's path. Bash reads that
/// file after the profile, which may have replaced the path. The file then restores `own`, the command's own `BASH_ENV`.
pub fn write_bash_env(commands: &Path, own: Option<&str>) -> io::Result<PathBuf> {
    let quote = |text: &str| shlex::try_quote(text).map(String::from).map_err(io::Error::other);
    let restore = match own {
        Some(own) => {
            format!("BASH_ENV={}; [ ! -r \"$BASH_ENV\" ] || . \"$BASH_ENV\"", quote(own)?)
        }
        None => String::from("unset BASH_ENV"),
    };
    // Each command gets its own file, because tasks start concurrently.
    let file = commands.with_extension(format!("{}.sh", uuid::Uuid::new_v4()));
    fs::write(&file, format!("PATH={}:$PATH\n{restore}\n", quote(&commands.to_string_lossy())?))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_shells_are_recognized() {
        for (program, argument, expected) in [
            ("/bin/bash", "-l", true),
            ("/bin/bash", "-el", true),
            ("/usr/bin/env", "-S bash --login", true),
            ("/bin/bash", "/tmp/a-l", false),
            ("/usr/bin/perl", "-l", false),
        ] {
            assert_eq!(is_login_bash(program.as_ref(), &[argument.into()]), expected, "{argument}");
        }
    }
}
