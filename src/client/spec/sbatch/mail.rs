//! Translates `sbatch`'s mail options into the flags of `drigs submit`.

use super::getopt::Setting;
use super::table::Opt;
use drigs_core::model::{Notify, mail_domain};

/// The flags for one `sbatch` option, and warnings about the parts of its value that they leave out.
#[derive(Debug, Default)]
pub struct Translated {
    pub flags: Vec<String>,
    pub warnings: Vec<String>,
}

/// Other options than `--mail-type` and `--mail-user` give no flags.
pub fn translate(Setting { option, value }: &Setting) -> Translated {
    let mut translated = Translated::default();
    match option {
        Opt::MailType => translated.mail_type(value),
        Opt::MailUser => translated.mail_user(value),
        _ => {}
    }
    translated
}

impl Translated {
    fn flag(&mut self, flag: &str, value: &str) {
        self.flags.push(format!("{flag}={value}"));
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
