//! `drigs ssh` and `drigs ssh-config`: the settings with which OpenSSH reaches jobs.

use std::{
    env,
    ffi::OsString,
    fmt, fs, io,
    os::unix::{fs::DirBuilderExt as _, process::CommandExt as _},
    path::PathBuf,
    process::Command,
    str::FromStr,
};

use clap::Args;

use crate::job::lookup::{Among, JobArg};
use crate::{Failure, Session, context::connect::GlobalArgs};
use drigs_client::api::{TargetRef, exec::SFTP_AT_HOME};
use drigs_client::telemetry::print_stderr;

#[derive(Args, Clone, Debug)]
#[command(override_usage = "drigs ssh [OPTIONS] ID [-- SSH OPTION…] [COMMAND]…", after_help = EXAMPLES)]
pub struct SshArgs {
    /// Job ID, task ID or name, such as 12, 12.3 or train
    #[arg(value_name = "ID")]
    target: JobArg,
    /// Options for ssh, and a command line for the job's shell [default: an interactive shell]
    #[arg(value_name = "COMMAND", trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
    /// Node of a multi-node job
    #[arg(long, value_name = "N", default_value_t = 0)]
    node: u32,
    /// The connection settings for the `drigs` that `ssh` runs.
    #[arg(skip)]
    variables: Vec<(&'static str, OsString)>,
}

/// A job's SSH host name: `JOB[.TASK][.nodeN].drigs`.
#[derive(Clone, Copy, Debug)]
pub struct Host {
    pub target: TargetRef,
    pub node: u32,
}

const EXAMPLES: &str = "\
Examples:
  drigs ssh 12
  drigs ssh 12 nvidia-smi
  drigs ssh 12 -N -L 8888:localhost:8888
  drigs ssh 12 -- -o ServerAliveInterval=30

Exits with the command's exit code, or 255 if the connection fails. For scp, rsync and editors, see `drigs ssh-config`.";

pub const CONFIG_EXAMPLES: &str = "\
Examples:
  drigs ssh-config --install
  ssh 12.drigs
  scp -r 12.drigs:results .
  ssh 12.3.node1.drigs      # task 3 of job 12, on its second node";

const DOMAIN: &str = ".drigs";

/// Replaces this process with `ssh` if the job is given by its ID. For a name, prepares `args` for [`run`].
pub fn start(args: &mut SshArgs, global: &GlobalArgs) -> Result<(), Failure> {
    args.variables = global.variables()?;
    if let JobArg::Id(target) = args.target { exec(args, target) } else { Ok(()) }
}

/// Looks up the job's name, and replaces this process with `ssh`. A host name cannot hold it, because `ssh` converts that to lower case.
pub async fn run(args: SshArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    exec(&args, args.target.resolve_unique(Among::Unfinished, session).await?)
}

fn exec(args: &SshArgs, target: TargetRef) -> Result<(), Failure> {
    let mut ssh = Command::new("ssh");
    // The token is among the variables, and `drigs` refuses to get it in both ways.
    ssh.env_remove("DRIGS_TOKEN_FILE").envs(args.variables.clone());
    ssh.args(options()?.map(|(name, value)| format!("-o{name}={value}")));
    // A shared connection with this host name could lead to another cluster.
    ssh.arg("-oControlPath=none");
    let host = Host { target, node: args.node };
    let error = ssh.arg(host.to_string()).args(&args.words).exec();
    Err(Failure::failed(format!(
        "cannot run `ssh`: {error}; install OpenSSH's client, or use `drigs exec {target} -it -- bash`"
    )))
}

pub fn configure(
    installs: bool,
    global: &GlobalArgs,
    out: &mut dyn io::Write,
) -> Result<(), Failure> {
    let lines = options()?.map(|(name, value)| format!("  {name} {value}\n"));
    let program = quoted_program()?;
    // In older versions of OpenSSH, `Match` has no way to escape a quote.
    let for_scp = match program.contains(['"', '\\']) {
        true => String::from(
            "# scp takes ~ for the working directory, because the path of drigs has a quote.\n",
        ),
        false => format!(
            "Match host *{DOMAIN} exec \"{program} scp-names-home '%n'\"\n  SetEnv {SFTP_AT_HOME}=1\n"
        ),
    };
    // The first line break ends the last line of a file to which the entry is appended. A shared connection passes on only the variables
    // in `SendEnv`.
    let entry = format!("\n{for_scp}Host *{DOMAIN}\n{}  SendEnv {SFTP_AT_HOME}\n", lines.concat());
    match installs {
        true => install(&entry, out).map_err(|error| Failure::failed(format!("cannot change ~/.ssh/config: {error}; put the output of `drigs ssh-config` above its first `Host`")))?,
        false => out.write_all(entry.as_bytes())?,
    }
    let names: Vec<&str> = global.variables()?.into_iter().map(|(name, _)| name).collect();
    if !names.is_empty() {
        print_stderr(format_args!(
            "drigs: the entry holds no connection settings; give ssh and your editor the variables {}, or save them with `drigs login`",
            names.join(", ")
        ));
    }
    Ok(())
}

/// OpenSSH takes the first value of each option, so the entry must come before any `Host *`.
fn install(entry: &str, out: &mut dyn io::Write) -> io::Result<()> {
    let dir = env::home_dir().ok_or(io::ErrorKind::NotFound)?.join(".ssh");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    let replace = |name: &str, text: &[u8]| -> io::Result<()> {
        // The file may be a link into a repository of dotfiles.
        let path = dir.join(name).canonicalize().unwrap_or_else(|_| dir.join(name));
        drigs_client::durable::replace(&path, text, 0o600)
    };
    replace("drigs_config", entry.as_bytes())?;
    let old = match fs::read(dir.join("config")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let include = format!("Include \"{}\"\n", dir.join("drigs_config").display()).into_bytes();
    if !old.starts_with(&include) {
        replace("config", &[include, old].concat())?;
    }
    writeln!(out, "{} includes the entry; try `ssh JOB{DOMAIN}`", dir.join("config").display())
}

fn quoted_program() -> Result<String, Failure> {
    let program = program()?;
    let text = program.to_str().filter(|text| !text.contains(char::is_control));
    let quoted = text.and_then(|text| shlex::try_quote(text).ok()).ok_or_else(|| {
        Failure::failed(format!("ssh cannot run {program:?}; install drigs under a plainer path"))
    })?;
    Ok(quoted.replace('%', "%%"))
}

/// Returns OpenSSH's options for a job. The stream already authenticates both ends, so the host key is new for each connection, and
/// is neither checked nor stored.
fn options() -> Result<[(&'static str, String); 5], Failure> {
    Ok([
        ("ProxyCommand", format!("{} ssh-proxy '%h'", quoted_program()?)),
        ("StrictHostKeyChecking", "no".to_owned()),
        ("UserKnownHostsFile", "/dev/null".to_owned()),
        ("GlobalKnownHostsFile", "/dev/null".to_owned()),
        ("LogLevel", "ERROR".to_owned()),
    ])
}

/// Returns this program's absolute path, because an editor may have another `PATH`. Prefers a link in `PATH`, which survives upgrades.
fn program() -> io::Result<PathBuf> {
    let own = env::current_exe()?.canonicalize()?;
    let path = env::var_os("PATH").unwrap_or_default();
    let is_own = |it: &PathBuf| it.is_absolute() && it.canonicalize().is_ok_and(|it| it == own);
    let link = env::split_paths(&path).map(|dir| dir.join("drigs")).find(is_own);
    Ok(link.unwrap_or(own))
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            0 => write!(f, "{}{DOMAIN}", self.target),
            node => write!(f, "{}.node{node}{DOMAIN}", self.target),
        }
    }
}

impl FromStr for Host {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Host, Failure> {
        let parse = || {
            let name = text.strip_suffix(DOMAIN)?;
            let (target, node) = name.split_once(".node").unwrap_or((name, "0"));
            Some(Host { target: target.parse().ok()?, node: node.parse().ok()? })
        };
        parse().ok_or_else(|| {
            Failure::usage(format!(
                "`{text}` names no job; use 12.drigs, 12.3.drigs for a task, or 12.node1.drigs for a node"
            ))
        })
    }
}
