//! The job specifications that the sample Raft commands submit.

use std::collections::BTreeMap;

use drigs_core::model::{
    Array, Backend, Bytes, Checkpoint, ComputeCapability, Container, Dependency, DependencyKind,
    Distribution, Files, GpuRequest, JobId, JobSpec, Launcher, Layout, LostAfter, MilliCpus,
    Millis, Notice, Pull, QueueName, Request, Retry, RetryCause, Stop, Timestamp,
};

pub(super) fn with_files() -> JobSpec {
    let files = Some(Box::new(Files::new(vec![1, 2, 3].into())));
    JobSpec { files, ..JobSpec::default() }
}

pub(super) fn container_spec() -> JobSpec {
    let container = Container {
        image: "cuda".to_owned(),
        pull: Pull::Never,
        shm_size: Some(Bytes::from_gib(64)),
        ulimits: BTreeMap::from([("memlock".to_owned(), -1)]),
        ..Container::default()
    };
    let container = Some(Box::new(container));
    JobSpec { backend: Backend::Docker, container, ..JobSpec::default() }
}

pub(super) fn with_notice() -> JobSpec {
    let notice = Some(Notice { signal: 10, before: Millis(120_000) });
    let checkpoint =
        Checkpoint { interval: Millis(60_000), dir: None, notice, ..Checkpoint::default() };
    JobSpec { checkpoint: Some(Box::new(checkpoint)), ..JobSpec::default() }
}

pub(super) fn full_spec() -> JobSpec {
    let map = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    JobSpec {
        name: "train".to_owned(),
        queue: QueueName::from("night"),
        priority: 40,
        request: Request {
            cpus: MilliCpus(1500),
            memory: Bytes::from_gib(8),
            gpus: GpuRequest {
                count: 4,
                memory: Some(Bytes::from_gib(16)),
                sharing: true,
                model: Some("A100".to_owned()),
                min_compute_capability: Some(ComputeCapability { major: 8, minor: 6 }),
                topology_aware: true,
                ..GpuRequest::default()
            },
            ..Request::default()
        },
        layout: Layout::Nodes(2),
        backend: Backend::Distributed,
        command: vec!["python".to_owned(), "train.py".to_owned()],
        env: map("NCCL_DEBUG", "INFO"),
        working_dir: Some("/work".to_owned()),
        container: Some(Box::new(Container {
            image: "pytorch".to_owned(),
            volumes: map("/data", "/mnt"),
            ..Container::default()
        })),
        distribution: Some(Box::new(Distribution {
            mode: "torchrun".to_owned(),
            world_size: 8,
            master_addr: Some("10.0.0.1".to_owned()),
            master_port: Some(29500),
            launcher: Launcher::Drigs,
            ..Distribution::default()
        })),
        checkpoint: Some(Box::new(Checkpoint {
            interval: Millis(60_000),
            dir: Some("/ckpt".to_owned()),
            ..Checkpoint::default()
        })),
        time_limit: Some(Millis::from_hours(4)),
        retry: Retry {
            max: 3,
            on: [
                RetryCause::Failure,
                RetryCause::ExitCode(-3),
                RetryCause::Signal,
                RetryCause::OutOfMemory,
                RetryCause::Timeout,
                RetryCause::StartFailed,
            ]
            .into(),
            ..Retry::default()
        },
        stop: Stop { signal: 2, grace: Millis(5_000), ..Stop::default() },
        array: Some(Box::new(Array {
            indices: "0-99,200".parse().unwrap(),
            max_running: Some(10),
        })),
        dependencies: [
            DependencyKind::AfterOk,
            DependencyKind::AfterAny,
            DependencyKind::AfterNotOk,
        ]
        .map(|kind| Dependency { kind, job: JobId(5) })
        .into(),
        begin: Some(Timestamp(1_700_000_000_000)),
        lost_after: Some(LostAfter::After(Millis(120_000))),
        held: true,
        labels: map("zone", "a"),
        ..JobSpec::default()
    }
}

pub(super) fn more_vram() -> Retry {
    let on = [RetryCause::OutOfMemoryHost, RetryCause::OutOfMemoryGpu, RetryCause::VramLimit];
    Retry { max: 3, on: on.into(), vram_percent: Some(150), ..Retry::default() }
}

pub(super) fn with_launcher(launcher: Launcher) -> JobSpec {
    let distribution = full_spec().distribution.map(|mut distribution| {
        distribution.launcher = launcher;
        distribution.stall_after = Some(Millis(600_000));
        distribution
    });
    JobSpec { backend: Backend::Distributed, distribution, ..JobSpec::default() }
}
