//! Writes `run.json`: the options and statistics of a run.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use super::{
    catalog::Nemesis,
    options::RunArgs,
    stats::{FaultsView, Ops},
    world::World,
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The command that repeats the run.
    pub again: String,
    pub seed: u64,
    pub options: Options,
    /// Versions of both `drigs` executables and of `chaos`.
    pub versions: BTreeMap<String, String>,
    /// Describes the network mode: namespaces or loopback.
    pub hosts: String,
    pub seconds: f64,
    pub submissions_acknowledged: u64,
    pub faults_struck: u64,
    pub faults_met: u64,
    pub ops: BTreeMap<String, Ops>,
    pub faults: BTreeMap<String, FaultsView>,
    /// Selected nemeses that never had an observed effect.
    pub never_met: Vec<String>,
    /// Failures that the harness found, independently of the checkers.
    pub failures: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Options {
    pub short: bool,
    /// Duration of a short run.
    pub length_seconds: Option<u64>,
    /// Target number of faults in a long run.
    pub faults: Option<u64>,
    pub submissions: Option<u64>,
    pub clients: u32,
    pub pause_ms: u64,
    pub nemeses: Vec<String>,
    pub preload: bool,
    /// Number of workers that faults hit at once, in a run with `--failover`.
    pub failover: Option<u8>,
}

impl Summary {
    /// # Errors
    /// Fails if `drigs --version` fails.
    pub fn new(args: &RunArgs, world: &World, nemeses: &[Nemesis]) -> anyhow::Result<Summary> {
        let (ops, faults) = world.journal.stats(|stats| (stats.ops(), stats.faults()));
        let names: Vec<String> = nemeses.iter().map(|nemesis| nemesis.name()).collect();
        let was_observed = |name: &&String| faults.get(*name).is_some_and(|faults| faults.met > 0);
        let never_met = names.iter().filter(|name| !was_observed(name)).cloned().collect();
        let paths = &world.cluster.paths;
        let versions = BTreeMap::from([
            (String::from("drigs"), version(&paths.drigs)?),
            (String::from("other"), version(&paths.other)?),
            (String::from("chaos"), env!("CARGO_PKG_VERSION").to_owned()),
        ]);
        Ok(Summary {
            again: command_line(std::env::args()),
            seed: args.seed,
            options: Options {
                short: args.short,
                length_seconds: args.short.then_some(args.length),
                faults: args.faults,
                submissions: args.submissions,
                clients: args.clients(),
                pause_ms: args.pause,
                nemeses: names,
                preload: args.preload().is_some(),
                failover: args.failover,
            },
            versions,
            hosts: world.hosts.mode.describe().to_owned(),
            seconds: world.journal.began.elapsed() as f64 / 1_000_000.0,
            submissions_acknowledged: ops.get("submit").map_or(0, |ops| ops.done),
            faults_struck: faults.values().map(|it| it.struck).sum(),
            faults_met: faults.values().map(|it| it.met).sum(),
            ops,
            faults,
            never_met,
            failures: world.failures(),
        })
    }

    /// # Errors
    /// Fails if `run.json` cannot be written.
    pub fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let path = dir.join("run.json");
        fs::write(&path, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// # Errors
/// Fails if the program does not print its version.
pub fn version(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    ensure!(output.status.success(), "{} --version: {}", program.display(), output.status);
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Joins arguments into a shell command, quoting them where needed.
pub fn command_line(words: impl Iterator<Item = String>) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./=,:@%+".contains(c);
    let quote = |word: String| match word.chars().all(is_plain) && !word.is_empty() {
        true => word,
        false => format!("'{}'", word.replace('\'', r"'\''")),
    };
    words.map(quote).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::command_line;

    #[test]
    fn a_command_line_can_be_given_to_a_shell() {
        let words = ["target/chaos", "run", "--dir", "/tmp/it's here", ""];
        let line = command_line(words.into_iter().map(str::to_owned));
        assert_eq!(line, r"target/chaos run --dir '/tmp/it'\''s here' ''");
    }
}
