//! Tests of the validation of job specs.

use std::collections::BTreeMap;

use expect_test::{Expect, expect};

use super::*;
use crate::model::{Array, Checkpoint, Dependency, DependencyKind, IndexSet, Retry, Stop};

fn check(change: impl FnOnce(&mut JobSpec), expected: Expect) {
    let mut spec = JobSpec::default();
    change(&mut spec);
    let text = spec.check().map_or_else(|error| error.to_string(), |()| String::from("fine"));
    expected.assert_eq(&text);
}

#[test]
fn names_and_arguments() {
    check(|_| (), expect!["fine"]);
    check(|spec| spec.name.clear(), expect!["name: the job's name is empty"]);
    check(|spec| spec.name = "a\nb".into(), expect!["name: the job's name contains a line break"]);
    check(|spec| spec.name = "a\0b".into(), expect!["name: the job's name contains a NUL byte"]);
    check(
        |spec| spec.name = "n".repeat(201),
        expect!["name: the job's name is 201 bytes long; the limit is 200"],
    );
    check(
        |spec| spec.queue = "a b".into(),
        expect!["queue: the name `a b` contains ' '; use letters, digits, `-`, `_` and `.`"],
    );
    check(|spec| spec.command.clear(), expect!["command: the command is empty"]);
    check(|spec| spec.command = vec![" ".into()], expect!["command: the program's name is empty"]);
    check(
        |spec| spec.command = vec!["sh".into(), "-c".into(), "two\nlines".into()],
        expect!["fine"],
    );
    check(
        |spec| spec.command.push("\0".into()),
        expect!["command: argument 1 contains a NUL byte"],
    );
    check(
        |spec| spec.command.push("x".repeat(128 << 10)),
        expect!["command: argument 1 is 128K; the limit is 128K"],
    );
    check(
        |spec| spec.command.extend((0..20).map(|_| "x".repeat(100 << 10))),
        expect![
            "spec: the job spec's size 1.9M exceeds the limit of 1M; put long arguments and variables into files"
        ],
    );
}

#[test]
fn environment() {
    let with = |name: &str, value: &str, expected| {
        check(|spec| drop(spec.env.insert(name.into(), value.into())), expected);
    };
    with("A", "", expect!["fine"]);
    with("", "1", expect!["env: an environment variable has no name"]);
    with("A=B", "1", expect![[r#"env: variable name "A=B" cannot contain '='"#]]);
    with("A\0", "1", expect![[r#"env: variable name "A\0" cannot contain '\0'"#]]);
    with("A", "1\n2", expect!["env: the value of `A` contains a line break"]);
    with("A", "1\0", expect!["env: the value of `A` contains a NUL byte"]);
}

#[test]
fn quantities() {
    check(
        |spec| spec.request.cpus = MilliCpus(0),
        expect![
            "cpus: the number of CPUs must be greater than 0; fractions such as 0.5 are allowed"
        ],
    );
    check(
        |spec| spec.request.cpus = MilliCpus::from_cores(1_000_000),
        expect!["cpus: 1000000 exceeds the limit of 100000"],
    );
    check(
        |spec| spec.request.memory = Bytes(1 << 60),
        expect!["memory: 1048576T exceeds the limit of 1024T"],
    );
    check(|spec| spec.request.gpus.count = 5000, expect!["gpus: 5000 exceeds the limit of 1024"]);
    check(
        |spec| spec.request.gpus.memory = Some(Bytes(1)),
        expect!["gpu_memory: GPU memory is requested, but `gpus` is 0"],
    );
    check(
        |spec| {
            spec.request.gpus.count = 1;
            spec.request.gpus.sharing = true;
        },
        expect![
            "gpu_sharing: GPU sharing requires `gpu_memory` (--gpu-mem), the amount of VRAM to allocate on each shared GPU"
        ],
    );
    check(|spec| spec.layout = Layout::Nodes(0), expect!["nodes: must be at least 1"]);
    check(
        |spec| spec.priority = 1_000_001,
        expect!["priority: 1000001 exceeds the limit of 1000000"],
    );
    check(|spec| spec.time_limit = Some(Millis(0)), expect!["time_limit: must be longer than 0"]);
    check(
        |spec| spec.retry = Retry { max: 101, ..Retry::default() },
        expect!["retry: 101 exceeds the limit of 100"],
    );
    check(
        |spec| spec.retry.on = [RetryCause::ExitCode(0)].into(),
        expect!["retry: cannot retry on exit code 0: the code must be from 1 to 255"],
    );
    check(
        |spec| spec.stop = Stop { signal: 99, ..Stop::default() },
        expect!["signal: signal 99 is not in 1-64"],
    );
}

#[test]
fn checkpoints() {
    let with = |limit: Option<u64>, notice: (i32, u64), dir: &str, expected| {
        let notice = Notice { signal: notice.0, before: Millis::from_secs(notice.1) };
        let (interval, dir) = (Millis(1), Some(dir.to_owned()));
        let checkpoint =
            Checkpoint { interval, dir, notice: Some(notice), ..Checkpoint::default() };
        check(
            |spec| {
                spec.time_limit = limit.map(Millis::from_secs);
                spec.checkpoint = Some(Box::new(checkpoint));
            },
            expected,
        );
    };
    with(Some(61), (10, 60), "/saved", expect!["fine"]);
    with(None, (10, 60), "saved", expect!["checkpoint_dir: `saved` is not an absolute path"]);
    with(None, (0, 60), "/saved", expect!["checkpoint_signal: signal 0 is not in 1-64"]);
    with(
        None,
        (10, 0),
        "/saved",
        expect![
            "checkpoint_signal: the time between the checkpoint signal and the stop signal must be longer than 0"
        ],
    );
    with(
        Some(60),
        (10, 60),
        "/saved",
        expect![
            "checkpoint_signal: the time between the checkpoint signal and the stop signal (1m) must be shorter than the time limit of 1m"
        ],
    );
}

#[test]
fn arrays_and_dependencies() {
    let array = |spec: &mut JobSpec, indices, max_running| {
        spec.array = Some(Box::new(Array { indices, max_running }));
    };
    check(|spec| array(spec, IndexSet::new(), None), expect!["array: the array has no tasks"]);
    check(
        |spec| array(spec, IndexSet::from_range(0, 1_000_000), None),
        expect!["array: the array's 1000001 tasks exceed the limit of 1000000"],
    );
    check(|spec| array(spec, (0..1_000).map(|index| 2 * index).collect(), None), expect!["fine"]);
    check(
        |spec| array(spec, "0-999999:2".parse().unwrap(), None),
        expect![
            "array: the array's indices form 500000 separate ranges; the limit is 1000 (0-9 is one range, 0-9:2 is five)"
        ],
    );
    check(
        |spec| array(spec, IndexSet::from_range(0, 9), Some(0)),
        expect![
            "array: the concurrency limit after `%` must be at least 1, as in 0-99%4 (4 tasks at a time)"
        ],
    );
    let after = |kind, job| Dependency { kind, job: JobId(job) };
    check(
        |spec| {
            spec.dependencies =
                vec![after(DependencyKind::AfterOk, 3), after(DependencyKind::AfterAny, 3)];
        },
        expect!["depends_on: job 3 is listed twice"],
    );
    check(
        |spec| spec.dependencies = vec![after(DependencyKind::AfterOk, 0)],
        expect!["depends_on: there is no job 0; job ids start at 1"],
    );
}

#[test]
fn containers_and_paths() {
    check(
        |spec| spec.backend = Backend::Docker,
        expect!["container: the docker backend requires a container image"],
    );
    let container = |image: &str, volumes: &[(&str, &str)]| {
        let volumes: BTreeMap<String, String> =
            volumes.iter().map(|(a, b)| ((*a).into(), (*b).into())).collect();
        Some(Box::new(Container { image: image.into(), volumes, ..Container::default() }))
    };
    check(
        |spec| spec.container = container("", &[]),
        expect!["container: the image's name is empty"],
    );
    check(
        |spec| spec.container = container("--privileged", &[]),
        expect![[r#"container: image name "--privileged" starts with `-`"#]],
    );
    check(
        |spec| spec.container = container("cuda:12", &[("data", "/data")]),
        expect!["volumes: `data` is not an absolute path"],
    );
    check(
        |spec| spec.working_dir = Some("here".into()),
        expect!["working_dir: `here` is not an absolute path"],
    );
}
