//! The `drigs` command-line client. Each command has a module; `screen` formats the output.
//!
//! This is an internal crate. Its API can change in any release.

mod admin;
mod attach;
pub mod client_only;
mod context;
mod data;
mod job;
pub mod lab;
mod monitor;
mod scheduling;
mod screen;
mod setup;
mod slurm;

use std::{
    ffi::OsString,
    io::{self, IsTerminal, Write as _},
    path::PathBuf,
    process::ExitCode,
};

use clap::{CommandFactory as _, Parser, Subcommand};

#[cfg(any(feature = "testing", fuzzing))]
pub use self::slurm::fuzz as fuzz_slurm;
pub use self::slurm::run_if_asked as run_slurm_command;
use self::{
    admin::{cluster, notify, settings, storage, token, user},
    attach::{exec, outage, port_forward, services, shell, ssh, ssh_proxy},
    context::connect,
    data::{artifacts, cp, dataset, secret},
    job::{explain, inspect, job_actions, jobs, logs, rerun, results, run, submit, update, wait},
    monitor::{dashboard, events, gpus, status, top, usage, utilization, workers},
    scheduling::{queues, rules, share, simulate},
    setup::{aliases, doctor, help, login, skill, whoami},
};
use self::{
    context::{
        connect::GlobalArgs,
        failure::{Failure, code},
        session::Session,
    },
    screen::{
        Format, Screen,
        document::Document,
        table::{Cell, Table},
        watch::Watch,
    },
};
use drigs_client::api::{Api, offline::Offline};
use drigs_client::doctor::Doctor;
use drigs_client::spec;
use drigs_client::telemetry::sanitize::sanitize;

/// A highly available job scheduler for GPU clusters.
#[derive(Debug, Parser)]
#[command(
    name = "drigs",
    version,
    long_version = drigs_core::long_version(),
    propagate_version = true,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_help = EXAMPLES
)]
struct Arguments {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  drigs run --project -G 1 -- python train.py
  drigs submit --project -G 1 --sweep lr=0.1,0.01 -- python train.py --lr {lr}
  drigs results --sort loss
  drigs logs -f 12";

#[derive(Debug, Subcommand)]
enum Command {
    /// Submit a command, script or job file
    Submit(Box<submit::SubmitArgs>),
    /// Submit a job, follow its output and exit with its exit code
    #[command(override_usage = run::USAGE, after_help = run::EXAMPLES)]
    #[command(after_long_help = format!("{}\n\n{}", run::EXAMPLES, run::DETAILS))]
    Run(Box<submit::SubmitArgs>),
    /// Submit an earlier job again, with the same code and versions
    Rerun(Box<rerun::RerunArgs>),
    /// Start an interactive shell on a worker
    Shell(Box<shell::ShellArgs>),
    /// List jobs
    #[command(alias = "ps")]
    Jobs(jobs::JobsArgs),
    /// Show details of a job, task or worker
    #[command(visible_alias = "describe", alias = "show")]
    Inspect(inspect::InspectArgs),
    /// Explain why a job is waiting or how it finished
    #[command(visible_alias = "diagnose")]
    Explain(explain::ExplainArgs),
    /// Print a job's output
    Logs(logs::LogsArgs),
    /// Show the parameters and results of the tasks of jobs
    Results(results::ResultsArgs),
    /// Wait for jobs to finish and exit with their exit code
    Wait(wait::WaitArgs),
    /// Cancel jobs or tasks
    #[command(alias = "kill")]
    Cancel(job_actions::CancelArgs),
    /// Prevent waiting jobs from starting
    Hold(job_actions::JobTargets),
    /// Release held jobs
    Release(job_actions::JobTargets),
    /// Restart jobs or tasks
    Requeue(job_actions::RequeueArgs),
    /// Change the time limit, queue, resources or other settings of jobs
    Update(Box<update::UpdateArgs>),
    /// Let other users read one of your jobs, and use it as an input
    #[command(after_help = job::sharing::GRANT_HELP)]
    Grant(job::sharing::ReadersArgs),
    /// Take back other users' access to one of your jobs
    #[command(after_help = job::sharing::REVOKE_HELP)]
    Revoke(job::sharing::ReadersArgs),
    /// List workers
    #[command(alias = "nodes")]
    Workers(Watch),
    /// Run, list, drain, resume or delete workers
    #[command(subcommand, after_help = workers::AGENT_HELP)]
    Worker(workers::Action),
    /// List GPUs and their allocations
    Gpus(gpus::GpusArgs),
    /// List, create, change or delete queues
    #[command(subcommand)]
    Queue(queues::Action),
    /// Show or set the scheduling policy
    Policy(rules::PolicyArgs),
    /// Show or set user quotas
    #[command(alias = "quotas")]
    Quota(rules::QuotaArgs),
    /// Show the fair-share standing of users and queues
    Share(Watch),
    /// List, create or delete reservations of workers
    #[command(subcommand)]
    Reservation(rules::ReservationAction),
    /// List, create or delete users
    #[command(subcommand)]
    User(user::Action),
    /// Show your user name and role in the cluster
    Whoami,
    /// Open the dashboard in your browser, signed in
    Dashboard(dashboard::DashboardArgs),
    /// Manage access tokens
    #[command(subcommand)]
    Token(token::TokenAction),
    /// Show a live view of workers, GPUs and jobs
    Top(top::TopArgs),
    /// Show a cluster summary
    Status(Watch),
    /// Check this machine's setup and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// List cluster events
    Events(events::EventsArgs),
    /// Show GPU allocation, utilization and waiting tasks over time
    Utilization(utilization::UtilizationArgs),
    /// Compare scheduling policies on a job trace, without a cluster
    Simulate(Box<simulate::SimulateArgs>),
    /// Report GPU and CPU usage, or export a job trace
    Usage(usage::UsageArgs),
    /// Manage controllers, certificates and backups
    #[command(subcommand)]
    Cluster(cluster::Action),
    /// Run a command in a running job
    Exec(exec::ExecArgs),
    /// Connect to a running job with OpenSSH
    Ssh(ssh::SshArgs),
    /// Print the entry for ~/.ssh/config with which ssh, scp, rsync and editors reach jobs
    #[command(after_help = ssh::CONFIG_EXAMPLES)]
    SshConfig {
        /// Write the entry to ~/.ssh/drigs_config, and include that at the top of ~/.ssh/config
        #[arg(long)]
        install: bool,
    },
    /// Succeed if the calling scp has a path below `~` on this host
    #[command(hide = true)]
    ScpNamesHome { host: String },
    /// Connect stdin and stdout to a job's SSH server, as ssh's ProxyCommand
    #[command(hide = true)]
    SshProxy { host: String },
    /// Upload the files that the Python client describes on stdin
    #[command(hide = true)]
    PythonUpload,
    /// Forward local ports to a running job
    PortForward(port_forward::PortForwardArgs),
    /// List services and their URLs
    Services(services::ServicesArgs),
    /// Copy files from a running or finished job
    Cp(cp::CpArgs),
    /// List a job's artifacts
    Artifacts(artifacts::ArtifactsArgs),
    /// Create, list, download or delete datasets
    Dataset(dataset::DatasetArgs),
    /// Manage your secrets
    Secret(secret::SecretArgs),
    /// Show and manage stored files, artifacts, checkpoints and logs
    Storage(storage::StorageArgs),
    /// Show or change cluster settings
    Settings(settings::SettingsArgs),
    /// Manage the webhooks and mail servers that receive notifications
    #[command(subcommand)]
    Notify(notify::NotifyAction),
    /// Save a cluster's addresses and your token
    Login(login::LoginArgs),
    /// Install Slurm's commands, such as sbatch and srun, for this cluster
    Slurm(slurm::SlurmArgs),
    /// Print or install instructions for coding agents
    Skill(skill::SkillArgs),
    /// Print a shell completion script
    Completions { shell: clap_complete::Shell },
    /// Show help for a command
    Help {
        /// Command and subcommand, such as `cluster add`
        command: Vec<String>,
    },
    /// Write the man pages of all commands to a directory
    #[command(hide = true)]
    Man { dir: PathBuf },
}

/// Runs the `drigs` client with the full command line, including the program name.
///
/// The `roles` argument describes the subcommands that start a daemon, such as `drigs controller`. The client does not run them; it
/// only lists them in help text and shell completions.
pub fn main(
    args: impl IntoIterator<Item = OsString>,
    offline: &dyn Offline,
    doctor: &dyn Doctor,
    roles: &clap::Command,
) -> ExitCode {
    let client = |is_short| help::grouped(Arguments::command(), roles, is_short);
    let tree = || help::all_commands(client(false), roles.clone());
    let mut root = Arguments::command();
    root.build();
    let (args, document) = (Vec::from_iter(args), Document::default());
    let finish = |result, format| {
        let is_json = connect::is_json(format);
        ExitCode::from(document.finish(result, is_json, &mut io::stdout(), &mut io::stderr()))
    };
    let (args, warning) = match aliases::expand(args.clone(), &root) {
        Ok(args) => submit::separate_script_args(args, root),
        Err(failure) => return finish(Err(failure), connect::output_flag(&args)),
    };
    if let Some(warning) = warning {
        let _ = writeln!(io::stderr(), "drigs: warning: {}", sanitize(&warning));
    }
    let mut arguments: Arguments = match parse_with("drigs", args, &client, connect::is_json) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    // OpenSSH runs these commands, and reads their output.
    if matches!(arguments.command, Command::SshProxy { .. } | Command::ScpNamesHome { .. }) {
        arguments.global.output = Some(Format::Table);
    }
    let (flag, mut format) = (arguments.global.output, arguments.global.output);
    let mut run = |arguments| run(arguments, offline, doctor, &document, &mut format);
    let printed = |()| document.begin_data();
    let confirmations = || -> Box<dyn io::Write> {
        if connect::is_json(flag) { Box::new(io::stderr()) } else { Box::new(io::stdout()) }
    };
    let result = match &mut arguments.command {
        Command::Help { command } => help::print(tree(), command).map(printed),
        Command::Completions { shell } => help::print_completions(tree(), *shell).map(printed),
        Command::Man { dir } => help::write_man_pages(tree(), dir),
        Command::Login(args) => login::run(args, &arguments.global),
        Command::Skill(args) => skill::run(args, connect::is_json(flag), &document),
        Command::Slurm(args) => slurm::run(args, &mut confirmations()),
        Command::Ssh(args) => ssh::start(args, &arguments.global).and_then(|()| run(arguments)),
        Command::SshConfig { install: true } => {
            ssh::configure(true, &arguments.global, &mut confirmations())
        }
        Command::SshConfig { install: false } => {
            ssh::configure(false, &arguments.global, &mut io::stdout()).map(printed)
        }
        Command::ScpNamesHome { host } => attach::scp::run(host),
        Command::SshProxy { .. } => run(arguments).inspect_err(ssh_proxy::report),
        _ => run(arguments),
    };
    finish(result, format)
}

/// Runs `drigs lab`, which manages a local test cluster.
pub fn run_lab(args: lab::LabArgs) -> ExitCode {
    let result = tokio::runtime::Runtime::new()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(lab::run(args)));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "drigs: {error:#}");
            ExitCode::from(code::FAILED)
        }
    }
}

/// Parses the command line of a service such as `drigs-controller`, printing usage errors in the same format as `drigs`.
///
/// # Errors
/// The arguments are invalid or ask for help. The message is already printed, and the error is the code to exit with.
pub fn parse<P: Parser>(
    program: &str,
    args: impl IntoIterator<Item = OsString>,
) -> Result<P, ExitCode> {
    parse_with(program, args.into_iter().collect(), &|_| P::command(), |it| {
        it == Some(Format::Json)
    })
}

/// Like [`parse`]. The argument of `command` says whether the result is for the short help. `is_json` gets the value of `--output`.
fn parse_with<P: Parser>(
    program: &str,
    mut args: Vec<OsString>,
    command: &dyn Fn(bool) -> clap::Command,
    is_json: fn(Option<Format>) -> bool,
) -> Result<P, ExitCode> {
    use clap::error::ErrorKind::{
        DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand as NoArguments, MissingSubcommand,
    };
    let matches = help::with_program_name(command(false), program).try_get_matches_from(&args);
    matches.and_then(|mut it| P::from_arg_matches_mut(&mut it)).map_err(|mut error| {
        let is_failure = error.use_stderr();
        let lacks_command = matches!(error.kind(), NoArguments | MissingSubcommand);
        args.extend(lacks_command.then(|| OsString::from("-h")));
        let flag = args.iter().find(|it| *it == "-h" || *it == "--help");
        if lacks_command || (error.kind() == DisplayHelp && flag.is_some_and(|it| it == "-h")) {
            let short = help::shortened(command(true), program).try_get_matches_from(&args);
            error = short.err().filter(|it| it.kind() == DisplayHelp).unwrap_or(error);
        }
        let _ = match (is_failure, lacks_command) {
            (false, _) => error.print(),
            (true, true) => write!(io::stderr(), "{error}"),
            (true, false) => writeln!(io::stderr(), "{program}: {}", spec::one_line_error(&error)),
        };
        if is_failure && is_json(connect::output_flag(&args)) {
            let failure = Failure::usage(match lacks_command {
                true => String::from("a command is missing; add --help to list the commands"),
                false => spec::one_line_error(&error),
            });
            Document::default().finish(Err(failure), true, &mut io::stdout(), &mut io::sink());
        }
        ExitCode::from(if is_failure { code::USAGE } else { 0 })
    })
}

/// Runs a command that needs a [`Session`]. Sets `format` once the config file is read.
fn run(
    arguments: Arguments,
    offline: &dyn Offline,
    doctor: &dyn Doctor,
    document: &Document,
    format: &mut Option<Format>,
) -> Result<(), Failure> {
    let connection = arguments.global.connect()?;
    *format = Some(connection.format);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))?;
    let (mut out, mut err) = (io::stdout(), io::stderr());
    let on_terminal = out.is_terminal();
    let screen = Screen {
        out: &mut out,
        err: &mut err,
        format: connection.format,
        header: !connection.no_header,
        width: on_terminal.then(|| comfy_table::Table::new().width()).flatten(),
        colours: on_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        time_zone: jiff::tz::TimeZone::system(),
        clock: &drigs_client::wall_clock,
        clear: false,
        document: document.clone(),
    };
    let consistency = connection.consistency;
    // No retry notices for scripts, which need only the final error, or for the full-screen `top`.
    let shows_retries = io::stderr().is_terminal() && !matches!(arguments.command, Command::Top(_));
    let connect_to = &|address| Ok(Box::new(connection.client_for(address)?) as Box<dyn Api>);
    // Create the client inside the runtime that owns its connections.
    let _entered = runtime.enter();
    let client = &connection.client()?;
    if shows_retries {
        let controllers = connection.controllers();
        client.on_slow_call(move |left| {
            let _ = writeln!(io::stderr(), "{}", connect::retry_notice(&controllers, left));
        });
    }
    let user = connection.user.clone();
    let remote = Some((client, &connection));
    let retrying = outage::RetryingClient::new(client.clone());
    let outlasts_outages = match &arguments.command {
        Command::Worker(action) => !matches!(action, workers::Action::List(_)),
        other => matches!(other, Command::Run(_) | Command::Shell(_) | Command::Exec(_)),
    };
    let api: &dyn Api = if outlasts_outages { &retrying } else { client };
    let session = Session { api, connect_to, screen, user, consistency, offline, doctor, remote };
    let may_be_offline = matches!(
        arguments.command,
        Command::Simulate(_) | Command::Doctor(_) | Command::Cluster(_)
    );
    let is_status = matches!(arguments.command, Command::Status(_));
    let result = runtime.block_on(dispatch(arguments.command, session));
    let result = result.map_err(|failure| connection.advise(failure, is_status));
    match &connection.login {
        Some(login) => runtime.block_on(login.finish(client, result, !may_be_offline)),
        None => result,
    }
}

async fn dispatch(command: Command, mut session: Session<'_>) -> Result<(), Failure> {
    let session = &mut session;
    match command {
        Command::Submit(args) => submit::batch::run(*args, session).await,
        Command::Run(args) => run::run(*args, session).await,
        Command::Rerun(args) => rerun::run(*args, session).await,
        Command::Grant(args) => job::sharing::run(args, true, session).await,
        Command::Revoke(args) => job::sharing::run(args, false, session).await,
        Command::Results(args) => results::run(args, session).await,
        Command::Dataset(args) => dataset::run(args, session).await,
        Command::Shell(args) => shell::run(*args, session).await,
        Command::Jobs(args) => jobs::run(args, session).await,
        Command::Inspect(args) => inspect::run(args, session).await,
        Command::Explain(args) => explain::run(args, session).await,
        Command::Logs(args) => logs::run(args, session).await,
        Command::Wait(args) => wait::run(args, session).await,
        Command::Cancel(args) => job_actions::cancel(args, session).await,
        Command::Hold(args) => job_actions::hold(args, session).await,
        Command::Release(args) => job_actions::release(args, session).await,
        Command::Requeue(args) => job_actions::requeue(args, session).await,
        Command::Update(args) => update::run(*args, session).await,
        Command::Workers(args) => workers::list(args, session).await,
        Command::Worker(args) => workers::act(args, session).await,
        Command::Gpus(args) => gpus::run(args, session).await,
        Command::Queue(action) => queues::run(action, session).await,
        Command::Policy(args) => rules::policy(args, session).await,
        Command::Quota(args) => rules::quota(args, session).await,
        Command::Share(args) => share::run(args, session).await,
        Command::Reservation(action) => rules::reservation(action, session).await,
        Command::User(args) => user::run(args, session).await,
        Command::Whoami => whoami::run(session).await,
        Command::Dashboard(args) => dashboard::run(args, session).await,
        Command::Token(args) => token::run(args, session).await,
        Command::Status(args) => status::run(args, session).await,
        Command::Doctor(args) => doctor::run(args, session).await,
        Command::Simulate(args) => simulate::run(*args, session),
        Command::Top(args) => top::run(args, session).await,
        Command::Utilization(args) => utilization::run(args, session).await,
        Command::Usage(args) => usage::run(args, session).await,
        Command::Events(args) => events::run(args, session).await,
        Command::Cluster(args) => cluster::run(args, session).await,
        Command::Exec(args) => exec::run(args, session).await,
        Command::Ssh(args) => ssh::run(args, session).await,
        Command::SshProxy { host } => ssh_proxy::run(&host, session).await,
        Command::PythonUpload => submit::upload_for_python(session).await,
        Command::PortForward(args) => port_forward::run(args, session).await,
        Command::Services(args) => services::run(args, session).await,
        Command::Cp(args) => cp::run(args, session).await,
        Command::Artifacts(args) => artifacts::run(args, session).await,
        Command::Secret(args) => secret::run(args, session).await,
        Command::Storage(args) => storage::run(args, session).await,
        Command::Settings(args) => settings::run(args, session).await,
        Command::Notify(args) => notify::run(args, session).await,
        Command::Login(_)
        | Command::Slurm(_)
        | Command::Skill(_)
        | Command::SshConfig { .. }
        | Command::ScpNamesHome { .. }
        | Command::Completions { .. }
        | Command::Help { .. }
        | Command::Man { .. } => {
            unreachable!("`main` handles the commands that need no session")
        }
    }
}

#[cfg(test)]
mod tests;
