//! The fuzz target for the readers of logs.

use std::time::{Duration, Instant};

use super::{
    events::checksum,
    history::Mark,
    log::{Kind, Log, Reading, Writer},
    section::Budget,
    summary::summarize,
};
use drigs_client::api::results::Start;

/// Reads `input` as a log, and also as the message of an event with valid checksums. Each is read while it grows, and as the work of
/// two attempts.
///
/// # Panics
/// A reader has a bug.
pub fn training_log(input: &[u8]) {
    let length = (input.len() as u64).to_le_bytes();
    let record = [&length[..], &checksum(&length), input, &checksum(input)].concat();
    for bytes in [input, &record.repeat(2)] {
        let half = &bytes[..bytes.len() / 2];
        let mark = Mark::at_end(&half).expect("memory can be read");
        for marks in [Vec::new(), vec![(0, mark)]] {
            let mut log = Log::new(Kind::Named, marks);
            for (part, writer) in [(half, Writer::Running), (bytes, Writer::Succeeded)] {
                let deadline = Instant::now() + Duration::from_secs(3600);
                let budget = Budget { items: log.items(), key: None };
                let mut reading =
                    Reading { mask: &|it| it, writer, deadline, budget, has_document: false };
                assert!(log.read(&part, &mut reading).expect("memory can be read"));
            }
            for curve in summarize(&[("log", &log)], Start::Afresh).record.curves {
                assert!(
                    curve.points.is_sorted_by_key(|it| it.step)
                        && curve.points.iter().all(|it| it.step.is_finite())
                );
            }
        }
    }
}
