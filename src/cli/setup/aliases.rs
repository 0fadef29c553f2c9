//! Other spellings of commands, where one of clap's aliases cannot replace one word by another.

use std::ffi::OsString;

use clap::Command;

use crate::{Failure, job::submit::first_positional};
use drigs_core::model::JobId;

/// The first words of a command line, and their replacement or advice. The first match applies, repeatedly. `*` is any word, and
/// stays in place.
#[rustfmt::skip]
const ALIASES: &[(&str, Result<&str, &str>)] = &[
    ("job list|jobs list", Ok("jobs")),
    ("job create", Ok("submit")),
    ("job set", Ok("update")),
    ("job delete", Err("`drigs cancel ID` stops a job, and `drigs storage delete ID` deletes its data")),
    ("job *", Ok("")),
    ("job|queue", Ok("jobs")),
    ("status *", Ok("explain")),
    ("artifact list", Ok("artifacts")),
    ("result list", Ok("results")),
    ("event list", Ok("events")),
    ("gpu list", Ok("gpus")),
    ("service list", Ok("services")),
    ("service", Err("`drigs services` lists services, `drigs submit --service NAME` starts one, and `drigs cancel ID` stops it")),
    ("workers list", Ok("workers")),
    ("machine list|machines", Ok("cluster machines")),
    ("machine create|worker create", Err("`drigs cluster invite` prints the line that adds a machine")),
    ("machine set|worker set", Err("`drigs join` on a machine changes its settings")),
    ("machine delete", Err("run `drigs leave` on the machine, or `drigs worker delete NAME` if it is gone")),
    ("controller list|controllers", Ok("cluster status")),
    ("controller create", Ok("cluster add")),
    ("controller set", Ok("cluster move")),
    ("controller delete", Ok("cluster remove")),
    ("datasets list|datasets", Ok("dataset list")),
    ("secrets list|secrets", Ok("secret list")),
    ("tokens list|tokens", Ok("token list")),
    ("users list|users", Ok("user list")),
    ("quota delete", Err("`drigs quota set USER --max-gpus none --weight 1` restores the defaults")),
    ("policy list", Ok("policy")),
    ("settings list", Ok("settings")),
];

/// Replaces an alias in a full command line. `root` must be built.
pub fn expand(mut args: Vec<OsString>, root: &Command) -> Result<Vec<OsString>, Failure> {
    let Some(first) = first_positional(&args, 1, root) else { return Ok(args) };
    let word = |index: usize| args.get(index).and_then(|it| it.to_str()).unwrap_or_default();
    let at = first + usize::from(word(first) == "help");
    // `jobs` has all the flags that can stand between the two words.
    let second = root.find_subcommand("jobs").and_then(|it| first_positional(&args, at + 1, it));
    let (noun, verb) = (word(at), second.map(word));
    let asks_for_help = at > first || matches!(word(at + 1), "-h" | "--help");
    if noun == "queue" && (asks_for_help || verb.is_some_and(|it| it.parse::<JobId>().is_err())) {
        return Ok(args);
    }
    let mut rules = ALIASES.iter().flat_map(|(all, to)| all.split('|').map(move |it| (it, *to)));
    let rule = rules.find_map(|(words, to)| match words.split_once(' ') {
        None => (words == noun).then_some((None, to)),
        Some((one, "*")) => (one == noun && verb.is_some()).then_some((None, to)),
        Some((one, two)) => (one == noun && verb == Some(two)).then_some((second, to)),
    });
    let Some((replaced, to)) = rule else { return Ok(args) };
    let to = to.map_err(|advice| Failure::usage(format!("no such command; {advice}")))?;
    if let Some(index) = replaced {
        args.remove(index);
    }
    args.splice(at..=at, to.split_whitespace().map(OsString::from));
    expand(args, root)
}
