//! Inserts `--` after a script's name, so that the parser passes all later arguments to the script.

use std::{ffi::OsString, path::Path};

use clap::{Arg, Command};

pub fn is_spec_file(name: &str) -> bool {
    has_extension(name, &["yaml", "yml", "json"])
}

pub fn has_extension(name: &str, known: &[&str]) -> bool {
    let extension = Path::new(name).extension().unwrap_or_default();
    known.iter().any(|known| extension.eq_ignore_ascii_case(known))
}

/// Inserts `--` after a script's name, so that later arguments go to the script: `drigs submit job.sh --wait` becomes `drigs
/// submit job.sh -- --wait`. Nothing is inserted after a job specification file, which takes no arguments.
///
/// Also returns a warning if those arguments include flags of `drigs`, which the user may not have meant for the script.
pub fn separate_script_args(
    mut args: Vec<OsString>,
    mut root: Command,
) -> (Vec<OsString>, Option<String>) {
    root.build();
    let Some(verb) = first_positional(&args, 1, &root) else { return (args, None) };
    let submit =
        root.find_subcommand(&args[verb]).filter(|it| matches!(it.get_name(), "submit" | "run"));
    let file = submit.and_then(|submit| first_positional(&args, verb + 1, submit));
    let Some((submit, file)) = submit.zip(file) else { return (args, None) };
    let takes_flags = args[file].to_str().is_none_or(is_spec_file) || args[file] == "-";
    let has_more = args.get(file + 1).is_some_and(|next| next != "--");
    if !has_more || takes_flags {
        return (args, None);
    }
    let later = args[file + 1..].iter().filter_map(|arg| arg.to_str());
    let own = Vec::from_iter(
        later.take_while(|arg| *arg != "--").filter_map(|arg| own_flag(arg, submit)),
    );
    let warning = (!own.is_empty()).then(|| {
        let (own, script) = (own.join(" and "), args[file].display());
        format!(
            "{own} after `{script}` will go to the script, not to drigs; put the flags of drigs before the script, or `--` after it to avoid this warning"
        )
    });
    args.insert(file + 1, OsString::from("--"));
    (args, warning)
}

/// Returns the flag of `command` that `arg` starts with, without its value.
fn own_flag<'a>(arg: &'a str, command: &Command) -> Option<&'a str> {
    let mut flags = command.get_arguments();
    let name = arg.split('=').next()?;
    if let Some(long) = name.strip_prefix("--") {
        return flags.any(|flag| has_long_name(flag, long)).then_some(name);
    }
    let letter = arg.strip_prefix('-')?.chars().next()?;
    let (name, value) = arg.split_at(1 + letter.len_utf8());
    // `-G2` is a flag with its value, but `-lr` is more likely the script's own.
    let is_flag = !value.starts_with(char::is_lowercase);
    (is_flag && flags.any(|flag| flag.get_short() == Some(letter))).then_some(name)
}

fn has_long_name(flag: &Arg, long: &str) -> bool {
    flag.get_long() == Some(long)
        || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&long))
}

/// Returns the index of the first positional argument at or after `from`. Returns `None` if there is none before `--`.
pub fn first_positional(args: &[OsString], from: usize, command: &Command) -> Option<usize> {
    let mut index = from;
    while let Some(arg) = args.get(index) {
        let arg = arg.to_str().unwrap_or("bare");
        if arg == "--" {
            return None;
        }
        if arg == "-" || !arg.starts_with('-') {
            return Some(index);
        }
        let before_flag =
            args.get(index + 1).is_some_and(|it| it.to_string_lossy().starts_with('-'));
        index += if takes_next(arg, before_flag, command) { 2 } else { 1 };
    }
    None
}

/// Returns whether this flag takes the next argument as its value. An optional value is never a flag.
fn takes_next(arg: &str, before_flag: bool, command: &Command) -> bool {
    if let Some(long) = arg.strip_prefix("--") {
        let flag = command.get_arguments().find(|flag| has_long_name(flag, long));
        let values = flag.and_then(Arg::get_num_args);
        return values.is_some_and(|it| it.takes_values() && (it.min_values() > 0 || !before_flag));
    }
    // In combined short flags such as `-WG2`, the first flag with a value takes the rest of the argument, or the next one.
    let letters: Vec<char> = arg.chars().skip(1).collect();
    let with_value = letters.iter().position(|letter| {
        let mut flags = command.get_arguments();
        flags.any(|flag| flag.get_short() == Some(*letter) && flag.get_action().takes_values())
    });
    with_value.is_some_and(|index| index + 1 == letters.len())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Arguments;

    fn check(line: &str, expected: &str) {
        let args = line.split(' ').map(OsString::from).collect();
        let (result, _) = separate_script_args(args, Arguments::command());
        let result: Vec<&str> = result.iter().filter_map(|arg| arg.to_str()).collect();
        assert_eq!(result.join(" "), expected);
    }

    #[test]
    fn own_flags_after_a_script_cause_a_warning() {
        for (line, expected) in [
            ("drigs submit job.sh --dry-run -G 1", Some("--dry-run and -G")),
            ("drigs run job.sh data -G2 --mem=4G", Some("-G and --mem")),
            ("drigs submit job.sh --partition x", Some("--partition")),
            ("drigs submit job.sh -- --dry-run", None),
            ("drigs submit -G 1 job.sh --epochs 3 -lr 1 -1 - -é", None),
            ("drigs submit job.yaml --dry-run", None),
        ] {
            let args = line.split(' ').map(OsString::from).collect();
            let (_, warning) = separate_script_args(args, Arguments::command());
            let flags = warning.as_deref().and_then(|it| it.split(" after ").next());
            assert_eq!(flags, expected, "{line}");
        }
    }

    #[test]
    fn arguments_after_a_script_go_to_the_script() {
        check("drigs submit job.sh", "drigs submit job.sh");
        check("drigs submit job.sh --wait x", "drigs submit job.sh -- --wait x");
        check("drigs submit job.sh -- x", "drigs submit job.sh -- x");
        check("drigs submit -J a.sh -WG 2 b.sh c", "drigs submit -J a.sh -WG 2 b.sh -- c");
        check("drigs submit -G2 --mem=1G a.sh -c 2", "drigs submit -G2 --mem=1G a.sh -- -c 2");
        check("drigs submit --partition x a.sh b", "drigs submit --partition x a.sh -- b");
        check("drigs -H c1:7070 submit a.sh b", "drigs -H c1:7070 submit a.sh -- b");
        check("drigs submit job.yaml --wait", "drigs submit job.yaml --wait");
        check("drigs submit - --wait", "drigs submit - --wait");
        check("drigs submit -G 1 -- a.sh b", "drigs submit -G 1 -- a.sh b");
        check("drigs run -G 1 a.sh -c 2", "drigs run -G 1 a.sh -- -c 2");
        check("drigs jobs submit x", "drigs jobs submit x");
    }
}
