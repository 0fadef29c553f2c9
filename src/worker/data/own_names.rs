//! Recognizes the names that DRIGS itself creates among a job's files. Each has a random part, so a job does not choose one by chance.

use std::ffi::OsStr;

use drigs_client::spec::Rerun;
use drigs_core::model::AttemptId;

const PARTIAL: &str = ".drigs-partial-";
const INCOMPLETE: &str = ".incomplete-";

/// Returns a new name for a [temporary](is_temporary) directory.
pub fn partial() -> String {
    format!("{PARTIAL}{:032x}", rand::random::<u128>())
}

/// Returns the name under which a restore sets the checkpoint `name` aside.
pub fn incomplete(name: &str) -> String {
    format!("{INCOMPLETE}{:08x}-{:.200}", rand::random::<u32>(), name.replace('/', "-"))
}

/// Whether `name` is that of an unfinished transfer, or of the hidden copy of a job's script.
pub fn is_temporary(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let is_script = |(attempt, rest): (&str, &str)| {
        attempt.parse::<AttemptId>().is_ok()
            && after_hex(rest, "", 12).is_some_and(|it| it.starts_with('-'))
    };
    after_hex(&name, PARTIAL, 32) == Some("")
        || name.strip_prefix(".drigs-").and_then(|it| it.split_once('-')).is_some_and(is_script)
}

/// Whether `name` is that of a checkpoint which was set aside, or of the checkpoint directory of a rerun.
pub fn is_set_apart(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    after_hex(&name, INCOMPLETE, 8).is_some_and(|it| it.starts_with('-'))
        || after_hex(&name, Rerun::CHECKPOINT_PREFIX, 8) == Some("")
}

/// Returns the rest of a `name` that starts with `prefix` and `digits` hexadecimal digits.
fn after_hex<'a>(name: &'a str, prefix: &str, digits: usize) -> Option<&'a str> {
    let (number, rest) = name.strip_prefix(prefix)?.split_at_checked(digits)?;
    number.bytes().all(|it| it.is_ascii_hexdigit()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_generated_names_are_recognized() {
        let kinds = |name: &str| (is_temporary(name.as_ref()), is_set_apart(name.as_ref()));
        for name in [
            ".drigs-partial-0123456789abcdef0123456789abcdef",
            ".drigs-12.0.1-0123456789ab-train.sh",
        ] {
            assert_eq!(kinds(name), (true, false), "{name}");
        }
        for name in [&incomplete("run/step-1"), ".drigs-rerun-0123abcd"] {
            assert_eq!(kinds(name), (false, true), "{name}");
        }
        let of_jobs = ".drigs-output.json .drigs-partial-1 .drigs-rerun-notes .drigs-1.0.1-log .incomplete-downloads .drigs-";
        of_jobs.split(' ').for_each(|name| assert_eq!(kinds(name), (false, false), "{name}"));
    }
}
