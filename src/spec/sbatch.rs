//! Translates `sbatch` options into DRIGS flags. Unsupported options cause a warning, never an error.

use crate::model::{Notify, mail_domain};

/// The DRIGS flags and warnings that result from one `#SBATCH` line.
#[derive(Debug, Default)]
pub struct Translated {
    pub flags: Vec<String>,
    pub warnings: Vec<String>,
    pub tasks: Option<u32>,
    pub tasks_per_node: Option<u32>,
}

/// The rule for translating one `sbatch` option.
enum Rule {
    /// The option maps to this DRIGS flag, with the same value.
    Flag(&'static str),
    /// The option maps to this DRIGS flag, which takes no value.
    Switch(&'static str),
    Gres,
    Signal,
    /// The `sbatch` option gives a time limit. Values such as `UNLIMITED` mean no limit.
    Time,
    /// The `sbatch` option gives the number of nodes. For a range such as `2-4`, DRIGS uses the minimum.
    Nodes,
    /// The `sbatch` option names the nodes to run on. DRIGS supports only a single name.
    NodeList,
    /// The `sbatch` option lists nodes to avoid. An empty list is allowed.
    Exclude,
    /// The `sbatch` option gives the number of processes that `srun` would start. DRIGS uses it only to set `SLURM_NTASKS`.
    Tasks,
    TasksPerNode,
    MailType,
    MailUser,
    /// The `sbatch` option is ignored with a warning. The text gives the reason.
    Ignored(&'static str),
}

use Rule::{
    Exclude, Flag, Gres, Ignored, MailType, MailUser, NodeList, Nodes, Signal, Switch, Tasks,
    TasksPerNode, Time,
};

/// The known `sbatch` options: long name, short name and translation.
const OPTIONS: &[(&str, char, Rule)] = &[
    ("job-name", 'J', Flag("--job-name")),
    ("partition", 'p', Flag("--queue")),
    ("priority", ' ', Flag("--priority")),
    ("cpus-per-task", 'c', Flag("--cpus-per-task")),
    ("mem", ' ', Flag("--mem")),
    ("gpus", 'G', Flag("--gpus")),
    ("gpus-per-node", ' ', Flag("--gpus-per-node")),
    ("gres", ' ', Gres),
    ("nodes", 'N', Nodes),
    ("nodelist", 'w', NodeList),
    ("exclude", 'x', Exclude),
    ("time", 't', Time),
    ("array", 'a', Flag("--array")),
    ("dependency", 'd', Flag("--dependency")),
    ("begin", 'b', Flag("--begin")),
    ("hold", 'H', Switch("--hold")),
    ("chdir", 'D', Flag("--chdir")),
    ("workdir", ' ', Flag("--chdir")),
    ("signal", ' ', Signal),
    ("export", ' ', Flag("--export")),
    ("requeue", ' ', Ignored("tasks are always requeued after a node failure")),
    ("no-requeue", ' ', Ignored("tasks are always requeued after a node failure")),
    ("output", 'o', Ignored("use `drigs logs` to read the job's output")),
    ("error", 'e', Ignored("use `drigs logs` to read the job's output")),
    ("open-mode", ' ', Ignored("use `drigs logs` to read the job's output")),
    ("ntasks", 'n', Tasks),
    ("ntasks-per-node", ' ', TasksPerNode),
    ("mail-type", ' ', MailType),
    ("mail-user", ' ', MailUser),
    ("account", 'A', Ignored("usage is recorded per user, not per account")),
    ("qos", 'q', Ignored("DRIGS has no QOS levels; use queues and priorities instead")),
    ("constraint", ' ', Ignored("use `#DRIGS --label KEY=VALUE`")),
    ("exclusive", ' ', Ignored("only GPUs are exclusive by default; request CPUs and memory too")),
    (
        "mem-per-cpu",
        ' ',
        Ignored("memory is requested per node; use `#DRIGS --mem` for the whole node"),
    ),
    (
        "mem-per-gpu",
        ' ',
        Ignored("memory is requested per node; use `#DRIGS --mem` for the whole node"),
    ),
    ("cpus-per-gpu", ' ', Ignored("use `#DRIGS --cpus-per-task`")),
];

const RUNS_ONCE: &str = "the script runs once on each node";

/// The known `sbatch` options that take no value.
const SWITCHES: [&str; 4] = ["hold", "requeue", "no-requeue", "exclusive"];

pub fn translate(words: &[String]) -> Translated {
    let mut translated = Translated::default();
    let mut words = words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        if word.starts_with('#') {
            break;
        }
        let Some((name, rule, attached)) = option(word) else {
            let takes_next = !word.contains('=') && word.starts_with('-');
            let value = takes_next.then(|| words.clone().next()).flatten();
            if value.is_some_and(|next| !next.starts_with('-')) {
                words.next();
            }
            translated.warnings.push(format!("unsupported option `{word}` is ignored"));
            continue;
        };
        let value = match attached {
            Some(value) => Some(value),
            None if SWITCHES.contains(&name) => None,
            None => words.next(),
        };
        translated.add(word, rule, value.unwrap_or_default());
    }
    translated
}

/// Looks up the `sbatch` option in `word`. Also returns an attached value, as in `-c4` or `--mem=8G`.
fn option(word: &str) -> Option<(&'static str, &'static Rule, Option<&str>)> {
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = match long.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (long, None),
        };
        let (known, _, rule) = OPTIONS.iter().find(|(known, ..)| *known == name)?;
        return Some((known, rule, value));
    }
    let mut letters = word.strip_prefix('-')?.chars();
    let letter = letters.next().filter(|letter| *letter != ' ')?;
    let (known, _, rule) = OPTIONS.iter().find(|(_, short, _)| *short == letter)?;
    let rest = letters.as_str();
    Some((known, rule, (!rest.is_empty()).then_some(rest.trim_start_matches('='))))
}

impl Translated {
    fn add(&mut self, word: &str, rule: &Rule, value: &str) {
        match rule {
            Flag(flag) => self.flag(flag, value),
            Switch(flag) => self.flags.push((*flag).to_owned()),
            Nodes => self.flag("--nodes", value.split('-').next().unwrap_or(value)),
            NodeList if value.contains([',', '[']) => {
                self.ignore(word, "only a single node name is supported")
            }
            NodeList => self.flag("--label", &format!("worker={value}")),
            Time if ["0", "-1", "UNLIMITED", "INFINITE"].contains(&value) => {}
            Time => self.flag("--time", value),
            Exclude if value.is_empty() => {}
            Exclude => self.flag("--exclude", value),
            Gres => self.gres(word, value),
            Signal => self.signal(value),
            Tasks => {
                self.tasks = value.parse().ok();
                self.ignore(word, RUNS_ONCE);
            }
            TasksPerNode => {
                self.tasks_per_node = value.parse().ok();
                self.ignore(word, RUNS_ONCE);
            }
            MailType => self.mail_type(value),
            MailUser => self.mail_user(value),
            Ignored(reason) => self.ignore(word, reason),
        }
    }

    fn ignore(&mut self, word: &str, reason: &str) {
        let option = word.split('=').next().unwrap_or(word);
        self.warnings.push(format!("`{option}` is ignored: {reason}"));
    }

    fn flag(&mut self, flag: &str, value: &str) {
        self.flags.push(format!("{flag}={value}"));
    }

    /// Translates `--gres=gpu:a100:2` into GPUs per node.
    fn gres(&mut self, word: &str, value: &str) {
        match value.strip_prefix("gpu:") {
            Some(gpus) => self.flag("--gpus-per-node", gpus),
            None if value == "gpu" => self.flag("--gpus-per-node", "1"),
            None => self
                .warnings
                .push(format!("`{word}` is ignored: `gpu` is the only supported generic resource")),
        }
    }

    /// Translates `--mail-type=BEGIN,END` into the events of `--notify`.
    fn mail_type(&mut self, value: &str) {
        let mut events = Vec::new();
        for kind in value.to_ascii_uppercase().split(',') {
            match kind {
                "NONE" => events.push("none"),
                "BEGIN" => events.push("start"),
                "END" => events.push("end"),
                "FAIL" | "INVALID_DEPEND" => events.push("fail"),
                // In Slurm, `ALL` includes no time limit warnings.
                "ALL" => events.push("start,end,fail"),
                "TIME_LIMIT_90" => events.push("time-limit"),
                "TIME_LIMIT" | "TIME_LIMIT_80" | "TIME_LIMIT_50" => {
                    events.push("time-limit");
                    self.warnings
                        .push(format!("the mail type `{kind}` is treated as TIME_LIMIT_90, which notifies at 90% of the time limit"));
                }
                _ => self.warnings.push(format!("unsupported mail type `{kind}` is ignored")),
            }
        }
        if !events.is_empty() {
            self.flag("--notify", &events.join(","));
        }
    }

    /// Translates `--mail-user`, which may list several addresses.
    fn mail_user(&mut self, value: &str) {
        for (index, address) in value.split(',').enumerate() {
            match index < Notify::MAX_TARGETS && mail_domain(address).is_some() {
                true => self.flag("--notify-to", address),
                false => self.warnings.push(format!(
                    "`{address}` in `--mail-user` is ignored: expected up to {} addresses such as ann@example.org",
                    Notify::MAX_TARGETS
                )),
            }
        }
    }

    /// Translates `--signal=B:USR1@60` into a checkpoint signal. The `B:` prefix, which selects the recipient in Slurm, is
    /// dropped.
    fn signal(&mut self, value: &str) {
        self.flag("--checkpoint-signal", value.rsplit(':').next().unwrap_or(value));
    }
}
