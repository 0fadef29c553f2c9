//! The functions that the fuzz targets in `tests/fuzz` call. Each parses arbitrary bytes, and panics if it finds a bug.

use bytes::BytesMut;
use serde::{Serialize, de::DeserializeOwned};

use drigs_cli::fuzz_slurm as slurm;
use drigs_client::api::exec::Frame;
use drigs_client::api::step::{Channel, Event, Instruction};
use drigs_client::spec::{self, Draft, SubmitContext};
use drigs_core::model::{IndexSet, Timestamp, text};

pub fn job_file(input: &[u8]) {
    let Ok(text) = text::decode(input) else { return };
    spec::read_request("job", &text).into_iter().for_each(finish);
}

/// Reads `#DRIGS` and `#SBATCH` lines as `drigs submit` does.
pub fn script_directives(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let script = spec::read_script("job.sh", &text, &[], &|_| None);
    script.map(|script| script.draft).into_iter().for_each(finish);
}

/// Reads `#SBATCH` lines as `sbatch` does.
pub fn sbatch_directives(input: &[u8]) {
    slurm::directives(&String::from_utf8_lossy(input));
}

pub fn index_set(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Ok(array) = spec::array(&text) {
        assert_eq!(array.indices.to_string().parse::<IndexSet>(), Ok(array.indices));
    }
}

pub fn host_list(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    drop(spec::worker_names(&text));
    slurm::host_list(&text);
}

pub fn tree(input: &[u8]) {
    drigs_client::blob::fuzz::tree(input);
}

pub fn training_log(input: &[u8]) {
    drigs_worker::fuzz_training_log(input);
}

pub fn exec_frames(input: &[u8]) {
    let mut buffer = BytesMut::from(input);
    while let Ok(Some(frame)) = Frame::decode(&mut buffer) {
        assert_eq!(Frame::decode(&mut frame.to_bytes()).expect("a valid frame"), Some(frame));
    }
}

pub fn step_frames(input: &[u8]) {
    echo::<Instruction>(input);
    echo::<Event>(input);
}

/// Builds the job spec and writes it as a job file. Without a directory, no files are read.
fn finish(draft: Draft) {
    let time_zone = jiff::tz::TimeZone::UTC;
    let context = SubmitContext { now: Timestamp(1 << 40), time_zone, directory: None };
    if let Ok(spec) = draft.finish(&context) {
        assert!(spec::to_job_file(&spec).is_object());
        if let Some((sweep, index)) = spec.sweep.as_ref().zip(spec.indices().last()) {
            assert_eq!(sweep.command(&spec.command, index).len(), spec.command.len());
        }
    }
}

/// Gives `input` to one side of a step's connection, as one message and as a sequence of frames. That side sends each message back.
fn echo<T: Serialize + DeserializeOwned>(input: &[u8]) {
    let mut buffer = BytesMut::from(input);
    let frames = std::iter::from_fn(|| Frame::decode(&mut buffer).ok().flatten());
    let mut channel = Channel::<T, T>::new();
    for frame in [Frame::Message(0, input.to_vec().into())].into_iter().chain(frames) {
        match channel.receive(frame) {
            Ok(Some((message, data))) => drop(channel.send(&message, &data)),
            Ok(None) => while channel.next_frame().is_some() {},
            Err(_) => channel.reconnect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    /// The seeds include every input with which fuzzing has found a bug.
    #[test]
    fn all_seeds_pass() {
        type Target = fn(&[u8]);
        let targets: [(&str, Target); 9] = [
            ("job_file", job_file),
            ("script_directives", script_directives),
            ("sbatch_directives", sbatch_directives),
            ("index_set", index_set),
            ("host_list", host_list),
            ("tree", tree),
            ("training_log", training_log),
            ("exec_frames", exec_frames),
            ("step_frames", step_frames),
        ];
        let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/seeds");
        assert_eq!(fs::read_dir(&seeds).unwrap().count(), targets.len());
        for (name, target) in targets {
            for seed in fs::read_dir(seeds.join(name)).unwrap() {
                let path = seed.unwrap().path();
                println!("{}", path.display());
                target(&fs::read(path).unwrap());
            }
        }
    }
}
