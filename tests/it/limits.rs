//! Oversized requests against a real controller. `benches/refusals.py` measures their time and memory.

use drigs_client::api::{Api as _, ErrorKind, UpdateRequest, new_key};
use drigs_core::model::{Backend, Distribution, JobSpec, JobUpdate};

use crate::lab::{Lab, shell};

#[test]
fn a_job_cannot_exceed_the_size_limit_by_any_field_or_by_an_update() {
    let lab = Lab::start(&["--workers", "0"]);
    let master_addr = Some("a".repeat(900_000));
    let distribution = Some(Box::new(Distribution { master_addr, ..Distribution::default() }));
    let spec = JobSpec { backend: Backend::Distributed, distribution, ..shell("a", "true") };
    assert!(lab.try_submit(spec).unwrap_err().message.starts_with("master_addr: "));
    for (length, limit) in [(1 << 20, "the limit of 1M"), (2 << 20, "the limit is 1179648 bytes")] {
        let labels = [(String::from("a"), "a".repeat(length))].into();
        let error = lab.try_submit(JobSpec { labels, ..shell("a", "true") }).unwrap_err();
        assert!(error.kind == ErrorKind::Invalid && error.message.contains(limit), "{error}");
    }

    let labels = [(String::from("a"), "a".repeat(900_000))].into();
    let job = lab.submit(JobSpec { labels, ..shell("a", "true") });
    let exclude = Some((0..1000).map(|it| format!("{it:a>200}").as_str().into()).collect());
    let update = JobUpdate { exclude, ..JobUpdate::default() };
    let request = UpdateRequest { job, update, by: "ann".into(), key: new_key() };
    let error = lab.wait(lab.client.update_job(request)).unwrap_err();
    assert!(error.message.contains("exceeds the limit of 1M"), "{error}");
}
