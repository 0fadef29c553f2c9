//! Login shells in a job: reading the environment of one, and keeping Slurm's commands on the path of one.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs,
    io::{self, Read as _},
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::Path,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use rustix::fs::{Access, access};

use crate::slurm::context::variable;
use drigs_core::model::submit_context::bash::{Bash, bash_env};
use drigs_core::model::{Collect as _, submit_context::script::ScriptCommand};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of bytes that the kernel reads of a `#!` line.
const MAX_INTERPRETER_LINE: u64 = 256;

/// Runs the user's login shell and returns its exported variables.
pub fn environment() -> io::Result<BTreeMap<OsString, OsString>> {
    let is_shell = |path: &String| path.ends_with("sh") && Path::new(path).exists();
    let shell = variable("SHELL").filter(is_shell).unwrap_or_else(|| String::from("/bin/sh"));
    // A leading `-` in the name makes any shell a login shell. The first NUL ends what the profile itself prints.
    let mut child = Command::new(&shell)
        .arg0(format!("-{}", shell.rsplit('/').next().unwrap_or("sh")))
        .args(["-c", r"printf '\0'; exec env -0"])
        // The worker sets these two for the bash that runs the job's script.
        .env_remove("BASH_ENV")
        .env_remove("BASH_SOURCE")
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
    Ok(bytes.split(|byte| *byte == 0).skip(1).filter_map(pair).into_map())
}

/// If `command` starts bash as a login shell, changes it to put the directory `commands` on the path after the profile, which may
/// replace the path. Returns the `BASH_ENV` that the changed command needs. `variable` reads the command's environment.
pub fn keep_on_path(
    commands: &Path,
    command: &mut Vec<String>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> io::Result<Option<String>> {
    let words = with_interpreter(command).unwrap_or_else(|| command.clone());
    let Some(bash) = Bash::parse(&words, variable).filter(|bash| bash.is_login) else {
        return Ok(None);
    };
    let (words, startup) = bash.with_hook(variable("BASH_ENV").as_deref());
    let directory = commands.to_string_lossy();
    let directory = shlex::try_quote(&directory).map_err(io::Error::other)?;
    // Each command gets its own file, because tasks start concurrently.
    let file = commands.with_extension(format!("{}.sh", uuid::Uuid::new_v4()));
    fs::write(&file, format!("{startup}PATH={directory}:$PATH\n"))?;
    *command = words;
    Ok(Some(bash_env(&file.to_string_lossy())))
}

/// If `command` names an executable script by its path, returns the command that the kernel runs for it.
fn with_interpreter(command: &[String]) -> Option<Vec<String>> {
    let path = command.first().filter(|it| it.contains('/') && Path::new(it).is_file())?;
    access(path.as_str(), Access::EXEC_OK).ok()?;
    let mut head = Vec::new();
    fs::File::open(path).ok()?.take(MAX_INTERPRETER_LINE).read_to_end(&mut head).ok()?;
    let text = String::from_utf8_lossy(&head);
    let interpreter = ScriptCommand { name: "", text: &text, args: &[] }.interpreter();
    let words = interpreter.into_iter().map(str::to_owned).chain(command.iter().cloned());
    text.starts_with("#!").then(|| words.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_that_sets_bash_env_does_not_lose_the_commands() {
        let home = tempfile::Builder::new().prefix("it's $a ").tempdir().unwrap();
        let profile = "false; PATH=/usr/bin:/bin; export BASH_ENV='$HOME/init'; echo profile\n";
        fs::write(home.path().join(".profile"), profile).unwrap();
        fs::write(home.path().join("init"), "PATH=/init:$PATH; module() { echo module; }\n")
            .unwrap();
        let script = "module; echo \"$PATH $BASH_ENV\"; shopt -q login_shell";
        let mut command = Vec::from(["bash", "-elc", script].map(String::from));
        let commands = home.path().join("commands");
        let hook = keep_on_path(&commands, &mut command, &|_| None).unwrap().unwrap();
        let mut bash = Command::new(&command[0]);
        bash.args(&command[1..]).env("HOME", home.path()).env("BASH_ENV", hook);
        let output = bash.output().unwrap();
        let expected =
            format!("profile\nmodule\n{}:/init:/usr/bin:/bin $HOME/init\n", commands.display());
        assert!(output.stdout.ends_with(expected.as_bytes()), "{output:?}");
        assert!(output.status.success(), "{output:?}");
    }
}
