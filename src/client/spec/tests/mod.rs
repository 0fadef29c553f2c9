mod constraints;
mod errors;
mod limits;
mod notify;
mod remote;
mod times;

use expect_test::{Expect, expect};
use serde_json::Value;

use crate::api::json;
use crate::spec::{
    Draft, InputError, Span, SpecFlags, SubmitContext, read_file, read_request, read_script,
    to_job_file,
};
use drigs_core::model::{JobSpec, Layout, Timestamp};

fn context() -> SubmitContext {
    SubmitContext {
        // 2026-01-31 12:00:00 UTC.
        now: Timestamp(1_769_860_800_000),
        time_zone: jiff::tz::TimeZone::UTC,
        directory: Some(String::from("/home/ada")),
    }
}

fn environment(name: &str) -> Option<String> {
    (name == "HF_HOME").then(|| String::from("/data/hf"))
}

/// Formats the fields that differ from a default spec, one per line.
fn summarize(spec: Result<JobSpec, InputError>) -> String {
    let spec = match spec {
        Ok(spec) => {
            check_round_trip(&spec);
            json::to_value(&spec)
        }
        Err(error) => return error.to_string(),
    };
    let mut plain = Draft { command: Some(vec!["true".into()]), ..Draft::default() };
    plain.name = Some("job".into());
    let plain = json::to_value(&plain.finish(&context()).unwrap());
    let mut lines = String::new();
    differences("", &plain, &spec, &mut lines);
    lines
}

/// Checks that a spec, written as a job file, parses back to the same spec without a working directory.
fn check_round_trip(spec: &JobSpec) {
    let text = to_job_file(spec).to_string();
    let remote = SubmitContext { directory: None, ..context() };
    let again = read_request("shown", &text).and_then(|draft| draft.finish(&remote));
    assert_eq!(again.as_ref(), Ok(&JobSpec { files: None, ..spec.clone() }), "{text}");
}

fn differences(path: &str, plain: &Value, value: &Value, lines: &mut String) {
    match (plain, value) {
        (Value::Object(plain), Value::Object(value)) => {
            for (key, value) in value {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                differences(&path, plain.get(key).unwrap_or(&Value::Null), value, lines);
            }
        }
        _ if plain == value => {}
        _ => lines.push_str(&format!("{path} = {value}\n")),
    }
}

fn flags(line: &str, expected: Expect) {
    let words = shlex::split(line).unwrap();
    let (flags, command) = match words.iter().position(|word| word == "--") {
        Some(place) => (&words[..place], words[place + 1..].to_vec()),
        None => (&words[..], vec![String::from("true")]),
    };
    let spec = SpecFlags::from_directive(flags, &Span::new("line"))
        .and_then(|flags| flags.into_draft(&environment, Span::new))
        .and_then(|draft| Draft { command: Some(command), ..draft }.finish(&context()));
    expected.assert_eq(&summarize(spec));
}

fn file(text: &str, expected: Expect) {
    let spec = read_file("job.yaml", text).and_then(|draft| draft.finish(&context()));
    expected.assert_eq(&summarize(spec));
}

fn script(text: &str, expected: Expect) {
    let args = ["a b".to_owned(), "--lr=1".to_owned()];
    let read = read_script("bin/job.sh", text, &args, &environment);
    let (spec, warnings) = match read {
        Ok(script) => (script.draft.finish(&context()), script.warnings),
        Err(error) => (Err(error), Vec::new()),
    };
    let warnings: String = warnings.iter().map(|warning| format!("! {warning}\n")).collect();
    expected.assert_eq(&(summarize(spec) + &warnings));
}

#[test]
fn defaults_are_filled_in() {
    let spec =
        Draft { command: Some(vec!["python".into(), "src/train.py".into()]), ..Draft::default() };
    let text =
        serde_json::to_string_pretty(&json::to_value(&spec.finish(&context()).unwrap())).unwrap();
    expect![[r#"
        {
          "array": null,
          "backend": "native",
          "begin": null,
          "checkpoint": null,
          "command": [
            "python",
            "src/train.py"
          ],
          "container": null,
          "dependencies": [],
          "distribution": null,
          "env": {
            "DRIGS_SUBMIT_DIR": "/home/ada"
          },
          "held": false,
          "labels": {},
          "layout": "single",
          "lost_after": null,
          "name": "train.py",
          "priority": 0,
          "queue": "default",
          "request": {
            "cpus": 1,
            "gpus": {
              "count": 0,
              "memory": null,
              "min_compute_capability": null,
              "model": null,
              "sharing": false,
              "topology_aware": false
            },
            "memory": 0
          },
          "retry": {
            "max": 0,
            "on": []
          },
          "stop": {
            "grace": "30s",
            "signal": 15
          },
          "time_limit": null,
          "working_dir": null
        }"#]]
    .assert_eq(&text);
}

#[test]
fn flags_for_resources() {
    flags(
        "-c 0.5 --mem 512 -- python train.py",
        expect![[r#"
        command = ["python","train.py"]
        name = "train.py"
        request.cpus = 0.5
        request.memory = 536870912
    "#]],
    );
    flags(
        "-G 2 --gpu-mem 24G",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 2
            request.gpus.memory = 25769803776
        "#]],
    );
    flags(
        "-G a100:2",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 2
            request.gpus.model = "a100"
        "#]],
    );
    flags(
        "-G A100:80GB:2 --gpu-sharing",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 2
            request.gpus.memory = 85899345920
            request.gpus.model = "A100"
            request.gpus.sharing = true
        "#]],
    );
    flags(
        "-G 4090:2",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 2
            request.gpus.model = "4090"
        "#]],
    );
    flags(
        "-G A100",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 1
            request.gpus.model = "A100"
        "#]],
    );
    flags(
        "--gpu-mem 16GB --min-compute-capability 8.0",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 1
            request.gpus.memory = 17179869184
            request.gpus.min_compute_capability = "8.0"
        "#]],
    );
    flags(
        "-N 2 -G 8",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            layout = {"nodes":2}
            name = "true"
            request.gpus.count = 4
        "#]],
    );
    flags(
        "-N 2 --gpus-per-node h100:4",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            layout = {"nodes":2}
            name = "true"
            request.gpus.count = 4
            request.gpus.model = "h100"
        "#]],
    );
    flags(
        "-N any -G 8",
        expect![[r#"
            env.DRIGS_DEFAULT_CPUS = "1"
            layout = "anywhere"
            name = "true"
            request.gpus.count = 8
        "#]],
    );
    flags(
        "-N 1",
        expect![[r#"
        name = "true"
    "#]],
    );
    flags(
        "-G 2:",
        expect!["line: --gpus: `2:` is not a GPU request (such as 2, a100:2 or A100:80GB:2)"],
    );
    flags(
        "-G :2",
        expect!["line: --gpus: `:2` is not a GPU request (such as 2, a100:2 or A100:80GB:2)"],
    );
    flags(
        "-G -2",
        expect!["line: --gpus: `-2` is not a GPU request (such as 2, a100:2 or A100:80GB:2)"],
    );
    flags("-G 4000", expect!["--gpus: 4000 exceeds the limit of 1024"]);
    flags("-N 0", expect!["--nodes: must be at least 1"]);
    flags(
        "-N 2 -G 3",
        expect![[r#"--gpus: 3 GPUs cannot be split evenly over 2 nodes; set the GPUs per node"#]],
    );
    flags(
        "-N 2 -G 6 --gpus-per-node 2",
        expect![
            "--gpus-per-node: the GPUs per node (2, from this setting or `#SBATCH --gres`) times the number of nodes (2) must equal the total number of GPUs (6)"
        ],
    );
    flags(
        "-N any --gpus-per-node 2",
        expect![
            "--gpus-per-node: a GPU count per node cannot be combined with `nodes: any`; set the total number of GPUs"
        ],
    );
    flags(
        "-G 1 --gpu-sharing",
        expect![
            "--gpu-sharing: GPU sharing requires `gpu_memory` (--gpu-mem), the amount of VRAM to allocate on each shared GPU"
        ],
    );
    flags("-G 0 --gpu-mem 1G", expect!["--gpu-mem: GPU memory is requested, but `gpus` is 0"]);
    flags(
        "--mem 9999999T",
        expect![
            "line: --mem: `9999999T` is invalid: expected an amount of memory (such as 512M, 16GB or 1.5T)"
        ],
    );
    flags(
        "-c nan",
        expect!["line: --cpus-per-task: `nan` is not a number of CPUs (such as 4 or 0.5)"],
    );
}

#[test]
fn flags_for_the_job() {
    flags(
        "-J sweep -p night --priority 7 -a 0-99%4 -d afterok:12:13,afterany:14 --hold -l zone=a",
        expect![[r#"
            array = {"indices":"0-99","max_running":4}
            dependencies = [{"job":12,"kind":"afterok"},{"job":13,"kind":"afterok"},{"job":14,"kind":"afterany"}]
            held = true
            labels.zone = "a"
            name = "sweep"
            priority = 7
            queue = "night"
        "#]],
    );
    flags(
        "--begin now+1h",
        expect![[r#"
        begin = "2026-01-31T13:00:00.000Z"
        name = "true"
    "#]],
    );
    flags(
        "--begin 16:00",
        expect![[r#"
        begin = "2026-01-31T16:00:00.000Z"
        name = "true"
    "#]],
    );
    flags(
        "--begin 11:00",
        expect![[r#"
        begin = "2026-02-01T11:00:00.000Z"
        name = "true"
    "#]],
    );
    flags(
        "--begin 2026-03-01T08:00",
        expect![[r#"
        begin = "2026-03-01T08:00:00.000Z"
        name = "true"
    "#]],
    );
    flags(
        "--begin 2026-03-01T08:00+02:00",
        expect![[r#"
        begin = "2026-03-01T06:00:00.000Z"
        name = "true"
    "#]],
    );
    flags(
        "--begin 'next week'",
        expect![[
            r#"line: --begin: `next week` is not a time (such as now+1h, 16:00, 2026-01-31T16:00 or 2026-01-31T16:00Z)"#
        ]],
    );
    flags(
        "-d 12",
        expect![[r#"
        dependencies = [{"job":12,"kind":"afterok"}]
        name = "true"
    "#]],
    );
    flags(
        "-d afterok",
        expect!["line: --dependency: `afterok` needs a job id (such as afterok:12)"],
    );
    flags(
        "-d singleton",
        expect![[r#"
            constraints = {"conditions":["singleton"]}
            name = "true"
        "#]],
    );
    flags(
        "-d afterok:12+5",
        expect![
            "line: --dependency: `12+5` in `afterok:12+5` is not a job or task id (such as 12 or 12.3)"
        ],
    );
    flags("-d afterok:12,afterok:12", expect!["--dependency: job 12 is listed twice"]);
    flags(
        "-a 1-3%0",
        expect![
            "--array: the concurrency limit after `%` must be at least 1, as in 0-99%4 (4 tasks at a time)"
        ],
    );
    flags(
        "-a 0-9%x",
        expect!["line: --array: `0-9%x` is not an array of tasks (such as 0-99, 1,5,9 or 0-99%4)"],
    );
    flags(
        "-a 1,5-99999999999",
        expect![
            "line: --array: `99999999999` is too large for a task index; the limit is 4294967295, and an array has at most 1000000 tasks"
        ],
    );
    flags(
        "-N 99999999999",
        expect![
            "line: --nodes: `99999999999` is too large for a number of nodes; the limit is 1024"
        ],
    );
    flags("-l zone", expect!["line: --label: `zone` is not NAME=VALUE"]);
    flags("-J 'a\nb'", expect!["--job-name: the job's name contains a line break"]);
    flags(
        "-p 'a b'",
        expect!["--queue: the name `a b` contains ' '; use letters, digits, `-`, `_` and `.`"],
    );
}

#[test]
fn flags_for_running_and_ending() {
    flags(
        "-e A=1 -e B= -e HF_HOME --export C=2,HF_HOME -C data",
        expect![[r#"
        env.A = "1"
        env.B = ""
        env.C = "2"
        env.HF_HOME = "/data/hf"
        name = "true"
        working_dir = "/home/ada/data"
    "#]],
    );
    flags(
        "-C ../bob/./x",
        expect![[r#"
        name = "true"
        working_dir = "/home/bob/x"
    "#]],
    );
    flags(
        "--container cuda:12 --volume /data:/data",
        expect![[r#"
        backend = "docker"
        container = {"image":"cuda:12","volumes":{"/data":"/data"}}
        name = "true"
    "#]],
    );
    flags(
        "--container cuda --pull always --shm-size 16G --ulimit memlock=-1",
        expect![[r#"
        backend = "docker"
        container = {"image":"cuda","pull":"always","shm_size":17179869184,"ulimits":{"memlock":-1},"volumes":{}}
        name = "true"
    "#]],
    );
    flags("--shm-size 1G", expect!["--shm-size: requires a container image"]);
    flags(
        "--container cuda --ulimit memlock",
        expect!["line: --ulimit: `memlock` is not NAME=LIMIT, such as memlock=-1"],
    );
    flags(
        "--container cuda --ulimit mem-lock=1",
        expect!["--ulimit: invalid ulimit `mem-lock=1`; examples: memlock=-1, nofile=65536"],
    );
    flags(
        "-t 90 --retry 3 --retry-on failure,oom,exit:75 --signal USR1 --grace 30s",
        expect![[r#"
            name = "true"
            retry.max = 3
            retry.on = ["failure",{"exit_code":75},"out_of_memory"]
            stop.signal = 10
            time_limit = "5400s"
        "#]],
    );
    flags(
        "-t 1-12:00 --signal sigint --lost-after 5m",
        expect![[r#"
        lost_after = {"after":"300s"}
        name = "true"
        stop.signal = 2
        time_limit = "129600s"
    "#]],
    );
    flags(
        "--lost-after keep",
        expect![[r#"
        lost_after = "keep"
        name = "true"
    "#]],
    );
    flags(
        "--on-disconnect stop",
        expect![[r#"
        lost_after = {"after":"20s"}
        name = "true"
    "#]],
    );
    flags("--volume /data:/data", expect!["--volume: requires a container image"]);
    flags("--volume data", expect!["line: --volume: `data` is not HOST-PATH:CONTAINER-PATH"]);
    flags(
        "--container cuda --volume data:/data",
        expect!["--volume: `data` is not an absolute path"],
    );
    flags(
        "-e NOT_SET",
        expect!["--env: `NOT_SET` is not set in your environment; give it a value (NOT_SET=…)"],
    );
    flags("-e =1", expect!["line: --env: `=1` has no name before its `=`"]);
    flags("-e 'A B=1'", expect![[r#"--env: variable name "A B" cannot contain ' '"#]]);
    flags(
        "--export ALL,NONE",
        expect![
            "line: --export: ALL (export all environment variables) and NONE conflict; use only one"
        ],
    );
    flags("--retry 1000", expect!["--retry: 1000 exceeds the limit of 100"]);
    flags(
        "--retry-on exit:0",
        expect!["line: --retry-on: `0` in `exit:0` is not an exit code from 1 to 255"],
    );
    flags(
        "--retry-on never",
        expect![[
            r#"line: --retry-on: `never` is not a retry condition: failure, signal, oom, host-oom, vram-oom, vram-limit, timeout, start-failed or exit:CODE"#
        ]],
    );
    flags(
        "--retry-on signal",
        expect![
            "--retry-on: a retry condition requires a retry count; add `--retry 3`, or `max: 3` in a job file"
        ],
    );
    flags("-t 0", expect!["--time: must be longer than 0"]);
    flags("--lost-after 0", expect!["--lost-after: must be at least 1s"]);
}

/// Covers every job file key of DRIGS 0.1, including aliases.
#[test]
fn legacy_job_files() {
    file(
        "\
name: bert
resources:
  gpus: 2
  gpu_memory: 16GB
  cpus: 8
  memory: 32GB
  topology_aware: true
  min_compute_capability: 8.0
execution:
  backend: PYTORCH
  entrypoint: python train.py --name 'a b'
  args: [--lr, 1e-3, --amp, yes]
  env: {OMP: 08, DEBUG: true, NAME: \"x y\", E: 1e3}
  working_dir: /work
distribution:
  mode: ddp
  world_size: 2
  master_addr: 10.0.0.1
  master_port: 29500
runtime:
  container: nvcr.io/nvidia/pytorch:24.01
  volumes: {/data: /mnt}
checkpoint:
  enabled: true
  interval: 60
  checkpoint_dir: /ckpt
",
        expect![[r#"
            backend = "distributed"
            checkpoint = {"dir":"/ckpt","interval":"60s"}
            command = ["python","train.py","--name","a b","--lr","1e-3","--amp","yes"]
            container = {"image":"nvcr.io/nvidia/pytorch:24.01","volumes":{"/data":"/mnt"}}
            distribution = {"launcher":"torchrun","master_addr":"10.0.0.1","master_port":29500,"mode":"ddp","world_size":2}
            env.DEBUG = "true"
            env.E = "1e3"
            env.NAME = "x y"
            env.OMP = "08"
            name = "bert"
            request.cpus = 8
            request.gpus.count = 2
            request.gpus.memory = 17179869184
            request.gpus.min_compute_capability = "8.0"
            request.gpus.topology_aware = true
            request.memory = 34359738368
            working_dir = "/work"
        "#]],
    );
    file(
        r#"{
  "name": "bert",
  "resources": {"gpus": 1, "gpu_memory_bytes": 17179869184, "memory_bytes": 1024, "topology_aware": false},
  "execution": {"entrypoint": ["python", "train.py"], "working_dir": null},
  "distribution": {"mode": "single", "world_size": 1},
  "runtime": {"container_image": "cuda", "volumes": {}},
  "checkpoint": {"enabled": false, "interval_seconds": 300}
}"#,
        expect![[r#"
            backend = "docker"
            command = ["python","train.py"]
            container = {"image":"cuda","volumes":{}}
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "bert"
            request.gpus.count = 1
            request.gpus.memory = 17179869184
            request.memory = 1024
        "#]],
    );
    file(
        "execution: {entrypoint: ls}\nresources: {gpus: 0, gpu_memory_bytes: 0, memory_bytes: 0}",
        expect![[r#"
            command = ["ls"]
            name = "ls"
        "#]],
    );
}

#[test]
fn files_with_the_newer_keys() {
    file(
        "\
execution: {entrypoint: [./run]}
queue: night
priority: 3
nodes: 2
gpus_per_node: 4
gpu: A100:80GB
labels: {zone: a}
time_limit: 4h
retry: {max: 2, on: [oom, exit:75]}
stop: {signal: USR1, grace: 1m}
array: 0-9%2
depends_on: [12, afterany:13]
begin: 2026-02-01
hold: true
lost_after: keep
",
        expect![[r#"
            array = {"indices":"0-9","max_running":2}
            begin = "2026-02-01T00:00:00.000Z"
            command = ["./run"]
            dependencies = [{"job":12,"kind":"afterok"},{"job":13,"kind":"afterany"}]
            env.DRIGS_DEFAULT_CPUS = "1"
            held = true
            labels.zone = "a"
            layout = {"nodes":2}
            lost_after = "keep"
            name = "run"
            priority = 3
            queue = "night"
            request.gpus.count = 4
            request.gpus.memory = 85899345920
            request.gpus.model = "A100"
            retry.max = 2
            retry.on = [{"exit_code":75},"out_of_memory"]
            stop.grace = "60s"
            stop.signal = 10
            time_limit = "14400s"
        "#]],
    );
    file(
        "execution: {entrypoint: ls}\nretry: 3\narray: 5\ndepends_on: 7",
        expect![[r#"
        array = {"indices":"5","max_running":null}
        command = ["ls"]
        dependencies = [{"job":7,"kind":"afterok"}]
        name = "ls"
        retry.max = 3
    "#]],
    );
    file(
        "execution: {entrypoint: ls}\non_disconnect: stop\ngpu: T4\ngpu_sharing: false",
        expect![[r#"
            command = ["ls"]
            env.DRIGS_DEFAULT_CPUS = "1"
            lost_after = {"after":"20s"}
            name = "ls"
            request.gpus.count = 1
            request.gpus.model = "T4"
        "#]],
    );
}

#[test]
fn distributed_jobs() {
    flags(
        "-N 2 -G 4 --backend distributed",
        expect![[r#"
            backend = "distributed"
            env.DRIGS_DEFAULT_CPUS = "1"
            layout = {"nodes":2}
            name = "true"
            request.gpus.count = 2
        "#]],
    );
    flags(
        "-N 2 --ranks 4 --launcher torchrun --stall-after 10m",
        expect![[r#"
        backend = "distributed"
        distribution = {"launcher":"torchrun","master_addr":null,"master_port":null,"mode":"ddp","stall_after":"600s","world_size":4}
        layout = {"nodes":2}
        name = "true"
    "#]],
    );
    flags(
        "-G 2 --backend distributed --container cuda",
        expect![[r#"
            backend = "distributed"
            container = {"image":"cuda","volumes":{}}
            distribution = {"launcher":"torchrun","master_addr":null,"master_port":null,"mode":"ddp","world_size":2}
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "true"
            request.gpus.count = 2
        "#]],
    );
    flags(
        "-G 2 --backend distributed --container cuda --launcher drigs",
        expect![
            "--launcher: the launcher must be `torchrun` or `command` for a distributed job in a container"
        ],
    );
    flags(
        "-N 4 --ranks 2",
        expect!["--ranks: the number of ranks must be at least 4 (one rank per node), not 2"],
    );
    flags(
        "-N any -G 4 --ranks 2",
        expect![
            "--ranks: the number of ranks must be 4, not 2: with `nodes: any` there is one rank per GPU"
        ],
    );
    flags(
        "--launcher slurm",
        expect!["line: --launcher: `slurm` is not a launcher: drigs, torchrun or command"],
    );
    flags(
        "--backend native --stall-after 5m",
        expect!["--stall-after: requires the `distributed` backend"],
    );
    file(
        "execution: {entrypoint: ls}\nnodes: 2\ndistribution: {launcher: torchrun, stall_after: 10m}",
        expect![[r#"
            backend = "distributed"
            command = ["ls"]
            distribution = {"launcher":"torchrun","master_addr":null,"master_port":null,"mode":"ddp","stall_after":"600s","world_size":2}
            layout = {"nodes":2}
            name = "ls"
        "#]],
    );
}

#[test]
fn a_command_on_two_nodes_is_not_shown_as_a_single_process() {
    for (layout, mode) in [(Layout::Single, "single".into()), (Layout::Nodes(2), Value::Null)] {
        let mut spec = JobSpec { layout, ..JobSpec::default() };
        spec.request.gpus.count = 2;
        let shown = to_job_file(&spec);
        assert_eq!(shown["distribution"]["mode"], mode);
        assert_eq!(shown["resources"]["gpus"], 2 * spec.nodes());
    }
}

#[test]
fn changed_keys_lists_only_non_default_settings() {
    let text =
        "name: job\nexecution: {entrypoint: 'true'}\npriority: 0\nstop: {grace: 1m}\nretry: 2";
    let remote = SubmitContext { directory: None, ..context() };
    let spec = read_file("job.yaml", text).unwrap().finish(&remote).unwrap();
    let changed = serde_json::to_string(&super::changed_keys(&spec)).unwrap();
    assert_eq!(changed, r#"{"retry.max":2,"stop.grace":"60s"}"#);
}
