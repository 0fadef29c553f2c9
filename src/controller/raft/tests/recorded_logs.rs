//! Replays the recorded logs of every feature level, so that `apply` cannot change within a level.
//!
//! `tests/releases/README.md` says how to record a new level.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::raft::state_machine::next_hash;
use crate::store::Rows;
use drigs_client::rpc::convert::{decode_batch, encode_commands, join_commands};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::Timestamp;
use drigs_core::state::Batch;
use drigs_core::state::{Command, State, testing::RECORD_DIR};

/// Property tests produce hundreds of scenarios each; only the first are recorded.
const MAX_SCENARIOS_PER_TEST: usize = 12;

#[derive(Serialize, Deserialize)]
struct RecordedLog {
    /// The test that produced the commands.
    source: String,
    /// Log entries in their stored encoding. The first entry sets the feature level.
    entries: Vec<Vec<u8>>,
    result: ReplayResult,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct ReplayResult {
    /// The hash that replicas compare. Covers every row that any entry wrote.
    state_hash: String,
    /// The final counters and rules, which the state hash does not cover.
    counters: String,
    /// Indices of the entries that `apply` rejected.
    rejected: Vec<u64>,
}

fn replay(entries: &[Vec<u8>]) -> ReplayResult {
    let (mut state, mut hash, mut rejected) = (State::default(), [0; 32], Vec::new());
    for (index, entry) in (0..).zip(entries) {
        let outcomes = state.apply_batch(decode_batch(entry).expect("a stored entry decodes"));
        rejected.extend(outcomes.iter().any(Result::is_err).then_some(index));
        let changes = state.take_changes();
        hash = next_hash(hash, index, entry, &Rows::of(&state, changes));
    }
    let counters = serde_json::to_string(&state.counters).unwrap();
    ReplayResult { state_hash: blake3::Hash::from(hash).to_string(), counters, rejected }
}

/// Builds the logs of `level` from the scenarios in `dir`, without the commands that a leader would not propose at that level.
fn record(dir: &Path, level: u32) -> Vec<RecordedLog> {
    // Property tests also generate commands that do not decode, and so cannot enter a log.
    let encode = |batch: &serde_json::Value| {
        let Batch { at, commands } = Batch::deserialize(batch).ok()?;
        Some(join_commands(at, [encode_commands(&commands).as_slice()]).to_vec())
    };
    let is_allowed = |entry: &Vec<u8>| {
        let Ok(batch) = decode_batch(entry) else { return false };
        batch.commands.iter().all(|command| {
            command.level() <= level && !matches!(command, Command::RaiseFeatureLevel { .. })
        })
    };
    let raise = encode_commands(&[Command::RaiseFeatureLevel { level }]);
    let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()).collect();
    files.sort();
    let mut logs = Vec::new();
    for file in files {
        for line in fs::read_to_string(&file).unwrap().lines().take(MAX_SCENARIOS_PER_TEST) {
            let batches: Vec<serde_json::Value> = serde_json::from_str(line).unwrap();
            let mut entries: Vec<Vec<u8>> =
                batches.iter().filter_map(encode).filter(is_allowed).collect();
            entries.insert(0, join_commands(Timestamp(0), [raise.as_slice()]).to_vec());
            let source = file.file_name().unwrap().to_string_lossy().into_owned();
            logs.push(RecordedLog { source, result: replay(&entries), entries });
        }
    }
    logs
}

fn load(level: u32) -> Vec<RecordedLog> {
    let name = format!("tests/releases/levels/{level}.json.zst");
    let path = test_support::root().join(&name);
    // An existing recording is never replaced.
    if let Some(dir) = env::var_os(RECORD_DIR).filter(|_| !path.exists()) {
        let json = serde_json::to_vec(&record(Path::new(&dir), level)).unwrap();
        fs::write(&path, zstd::encode_all(json.as_slice(), 17).unwrap()).unwrap();
    }
    let file = fs::File::open(&path)
        .unwrap_or_else(|error| panic!("{name}: {error}; see tests/releases/README.md"));
    serde_json::from_slice(&zstd::decode_all(file).unwrap()).unwrap()
}

#[test]
fn every_feature_level_applies_its_recorded_logs_unchanged() {
    for level in 1..=FEATURE_LEVEL {
        let logs = load(level);
        assert!(logs.len() >= 150, "level {level} has only {} recorded logs", logs.len());
        for RecordedLog { source, entries, result } in logs {
            assert_eq!(
                replay(&entries),
                result,
                "`apply` changed at feature level {level} (commands of {source}); put the change behind a new level"
            );
        }
    }
}
