//! The grouped command list of `drigs --help`, the short help of `-h`, and the command tree for `drigs help`, completions and man pages.

use std::{fmt::Write as _, fs, io, io::Write as _, path::Path};

use clap::Command;

use crate::Failure;

/// The sections of `drigs --help` and their commands.
const GROUPS: &[(&str, &str)] = &[
    ("Run jobs", "run submit rerun shell jobs logs results wait inspect explain"),
    ("Connect to jobs", "exec ssh ssh-config port-forward services"),
    ("Files and secrets", "cp artifacts dataset secret"),
    ("Manage jobs", "cancel hold release requeue update grant revoke"),
    ("Monitor the cluster", "status top dashboard workers gpus events usage utilization"),
    ("Scheduling", "queue policy quota share reservation simulate"),
    ("Run a cluster", "init join leave lab server controller worker"),
    ("Administration", "cluster user token settings notify storage doctor"),
    ("Other commands", "login whoami skill slurm completions help"),
];

/// The sections of `drigs -h`.
const SHORT_GROUPS: &[(&str, &str)] = &[
    ("Run jobs", "run submit rerun shell cancel dataset"),
    ("Follow jobs", "jobs logs explain results cp dashboard"),
    ("Set up a cluster", "init join user login status lab"),
];

/// The flags that `-h` shows, for the commands whose own flags do not fit one screen.
#[rustfmt::skip]
const COMMON_FLAGS: &[(&str, &str)] = &[
    ("run", "project with gpus cpus-per-task mem time job-name env sweep artifacts label retry dry-run"),
    ("submit", "project with gpus cpus-per-task mem time job-name env sweep artifacts label retry wait"),
    ("rerun", "resume project gpus cpus-per-task mem time job-name env sweep wait dry-run"),
    ("shell", "project with gpus cpus-per-task mem time dataset container idle-timeout"),
    ("update", "time priority queue gpus cpus-per-task mem max-running dependency"),
    ("simulate", "cluster machines compare scale-load by-user plot"),
    ("init", "name address port http-port dir foreground no-tools"),
    ("join", "worker-only ephemeral name address dir foreground worker-env no-tools"),
    ("login", "controllers token-file tls-ca proxy"),
    ("server", "data-dir listen http token-file cpus memory gpus run-as"),
    ("controller", "id peers data-dir listen http token-file tls-cert tls-key tls-ca"),
    ("worker", "join name data-dir token-file tls-ca cpus memory gpus label"),
];

/// Makes `drigs --help` list its commands under topic headings. The list includes the commands that run a service, such as
/// `controller`.
pub fn grouped(client: Command, services: &Command, is_short: bool) -> Command {
    let (header, literal) = (client.get_styles().get_header(), client.get_styles().get_literal());
    let mut text = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in if is_short { SHORT_GROUPS } else { GROUPS } {
        let _ = writeln!(text, "\n{header}{title}:{header:#}");
        let find = |name| client.find_subcommand(name).or(services.find_subcommand(name));
        for command in names.split(' ').filter_map(find) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            let aliases = command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]"));
            let aliases: String = aliases.collect();
            let _ = writeln!(text, "  {literal}{name:<12}{literal:#}  {about}{aliases}");
        }
    }
    let options = format!("\n{header}Client options:{header:#}\n{{options}}{{after-help}}");
    client.help_template(match is_short {
        true => format!("{}{{after-help}}", text.trim_end()),
        false => text + &options + "\n\nRun `drigs help COMMAND` for details about a command.",
    })
}

/// Cuts the help of `command`, which is called as `path`, and that of its subcommands to one screen.
pub fn shortened(mut command: Command, path: &str) -> Command {
    command.build();
    let name = path.trim_start_matches("drigs").trim_start_matches([' ', '-']);
    let common = COMMON_FLAGS.iter().find(|it| it.0 == name).map(|it| it.1);
    let examples = command.get_after_help().unwrap_or_default().to_string();
    let more = match name {
        "" => "`drigs --help` lists all commands, and `drigs COMMAND -h` a command's common flags.",
        _ => "`--help` shows all flags.",
    };
    let command = command.mut_args(|arg| {
        let Some(long) = arg.get_long() else { return arg };
        let is_rare = matches!(long, "help" | "version")
            || (arg.get_help_heading() == Some("Global options") && long != "output");
        let order = match common {
            Some(flags) => flags.split(' ').position(|it| it == long),
            None => {
                (!is_rare).then(|| arg.get_display_order() + usize::from(long == "output") * 99)
            }
        };
        let is_hidden = arg.is_hide_set() || order.is_none();
        arg.hide(is_hidden).help_heading(None).display_order(order.unwrap_or(0))
    });
    command.after_help(format!("{examples}\n\n{more}").trim().to_owned()).mut_subcommands(|it| {
        let path = format!("{path} {it}");
        shortened(it, &path)
    })
}

/// Makes `--version` after any subcommand print the name `program`. Not for manual pages, which take their file names from it.
pub fn with_program_name(command: Command, program: &str) -> Command {
    command.mut_subcommands(|it| with_program_name(it.display_name(program.to_owned()), program))
}

/// Merges the client commands (such as `submit`) and the service commands (such as `controller`) into one clap command tree.
pub fn all_commands(mut client: Command, mut services: Command) -> Command {
    // Building first keeps the client's global flags off the services, which do not accept them.
    client.build();
    services.build();
    for service in services.get_subcommands() {
        client = match client.find_subcommand(service.get_name()) {
            // `drigs worker` is both the agent and a group of client commands.
            Some(_) => client.mut_subcommand(service.get_name(), |group| {
                let commands = group.get_subcommands().map(|it| it.clone().display_order(0));
                service.clone().subcommands(commands)
            }),
            None => client.subcommand(service),
        };
    }
    client
}

/// Prints the help of the subcommand at `path`, such as `["cluster", "add"]`.
pub fn print(tree: Command, path: &[String]) -> Result<(), Failure> {
    let command = path.iter().try_fold(&tree, |parent, name| parent.find_subcommand(name));
    let unknown = || format!("unknown command `{}`; see `drigs help`", path.join(" "));
    let mut command = command.ok_or_else(|| Failure::usage(unknown()))?.clone();
    Ok(if path.is_empty() { command.print_help() } else { command.print_long_help() }?)
}

pub fn print_completions(mut tree: Command, shell: clap_complete::Shell) -> Result<(), Failure> {
    // Buffer the script, because the generator panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut tree, "drigs", &mut script);
    Ok(io::stdout().write_all(&script)?)
}

/// Writes one page per command, such as `drigs.1`, `drigs-controller.1` and `drigs-cluster-add.1`.
pub fn write_man_pages(tree: Command, dir: &Path) -> Result<(), Failure> {
    let written = fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(tree, dir));
    written.map_err(|error| Failure::cannot_write(dir, error))
}
