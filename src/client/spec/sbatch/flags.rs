//! Translates `sbatch` options into the flags of `drigs submit`, which give them their meaning in [`Mode::Drigs`](super::Mode).

use super::getopt::Setting;
use super::table::Opt;
use drigs_core::model::{Notify, mail_domain};

/// The flags for one `sbatch` option, and warnings about the parts of its value that they leave out.
#[derive(Debug, Default)]
pub struct Translated {
    pub flags: Vec<String>,
    pub warnings: Vec<String>,
}

/// Returns `None` if no flag expresses the option with this value.
pub fn translate(Setting { option, value }: &Setting) -> Option<Translated> {
    let (mut translated, value) = (Translated::default(), value.as_str());
    let is_list = value.contains([',', '[']);
    match option {
        Opt::Exclude if value.is_empty() => {}
        Opt::Time if ["0", "-1", "UNLIMITED", "INFINITE"].contains(&value) => {}
        Opt::Array
        | Opt::Begin
        | Opt::Chdir
        | Opt::CpusPerTask
        | Opt::Dependency
        | Opt::Exclude
        | Opt::Export
        | Opt::Gpus
        | Opt::GpusPerNode
        | Opt::JobName
        | Opt::Mem
        | Opt::Priority
        | Opt::Time => translated.flag(&format!("--{}", option.name()), value),
        Opt::Gres => value.split(',').for_each(|entry| translated.gres(entry)),
        Opt::Hold => translated.flags.push(String::from("--hold")),
        Opt::MailType => translated.mail_type(value),
        Opt::MailUser => translated.mail_user(value),
        Opt::NodeList if !is_list => translated.flag("--label", &format!("worker={value}")),
        // Of a range such as `2-4`, the job gets the minimum.
        Opt::Nodes => translated.flag("--nodes", value.split('-').next().unwrap_or(value)),
        Opt::Partition if !is_list => translated.flag("--queue", value),
        // The `B:` of `B:USR1@60` selects the recipient in Slurm.
        Opt::Signal => {
            translated.flag("--checkpoint-signal", value.rsplit(':').next().unwrap_or(value))
        }
        _ => return None,
    }
    Some(translated)
}

impl Translated {
    fn flag(&mut self, flag: &str, value: &str) {
        self.flags.push(format!("{flag}={value}"));
    }

    /// Translates `--gres=gpu:a100:2` into GPUs per node.
    fn gres(&mut self, value: &str) {
        match value.strip_prefix("gpu:") {
            Some(gpus) => self.flag("--gpus-per-node", gpus),
            None if value == "gpu" => self.flag("--gpus-per-node", "1"),
            None => self.warnings.push(format!(
                "`--gres={value}` is ignored: `gpu` is the only supported generic resource"
            )),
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
}
