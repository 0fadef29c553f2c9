//! Tests of the flags and job file keys for artifacts, inputs, secrets, ports and services.

use expect_test::expect;

use super::{file, flags};

#[test]
fn paths_are_normalized() {
    flags(
        "--artifacts ./out// --artifacts 'a b' --artifacts ./",
        expect![[r#"
        name = "true"
        remote = {"artifacts":["out","a b","."]}
    "#]],
    );
    flags(
        "--checkpoint-sync --checkpoint-dir ./saved/",
        expect![[r#"
        checkpoint = {"dir":"saved","interval":"300s"}
        name = "true"
        remote = {"checkpoint_sync":true}
    "#]],
    );
}

#[test]
fn inputs_imply_dependencies() {
    flags(
        "--input 3 --input 3_1:out/=data -d afterany:4 --input 4=.",
        expect![[r#"
        dependencies = [{"job":4,"kind":"afterany"},{"job":3,"kind":"afterok"}]
        name = "true"
        remote = {"inputs":[{"dest":null,"job":3,"path":null,"task":null},{"dest":"data","job":3,"path":"out","task":1},{"dest":".","job":4,"path":null,"task":null}]}
    "#]],
    );
    flags(
        "--input 5:epoch=3.ckpt=",
        expect![[r#"
        dependencies = [{"job":5,"kind":"afterok"}]
        name = "true"
        remote = {"inputs":[{"dest":null,"job":5,"path":"epoch=3.ckpt","task":null}]}
    "#]],
    );
}

#[test]
fn secret_replaces_a_variable_of_the_same_name() {
    flags(
        "--secret HF_HOME -e HF_HOME",
        expect![[r#"
        name = "true"
        remote = {"secrets":["HF_HOME"]}
    "#]],
    );
}

#[test]
fn services_and_ports() {
    flags(
        "--port 8888",
        expect![[r#"
        name = "true"
        remote = {"ports":[8888]}
    "#]],
    );
    flags(
        "--service chat --port 80 --ready-path /health --service-shared",
        expect![[r#"
        name = "true"
        remote = {"ports":[80],"service":{"name":"chat","ready_path":"/health","shared":true}}
    "#]],
    );
    flags(
        "--service lab --service-keep-prefix",
        expect![[r#"
        name = "true"
        remote = {"service":{"keep_prefix":true,"name":"lab","ready_path":null,"shared":false}}
    "#]],
    );
}

#[test]
fn job_file_takes_single_values_and_short_forms() {
    file(
        "{execution: {entrypoint: job}, artifacts: out, inputs: 3, ports: 80, service: chat}",
        expect![[r#"
            command = ["job"]
            dependencies = [{"job":3,"kind":"afterok"}]
            remote = {"artifacts":["out"],"inputs":[{"dest":null,"job":3,"path":null,"task":null}],"ports":[80],"service":{"name":"chat","ready_path":null,"shared":false}}
        "#]],
    );
    file(
        "{execution: {entrypoint: job}, checkpoint: {sync: false}, secrets: []}",
        expect![[r#"
        command = ["job"]
    "#]],
    );
}

#[test]
fn invalid_flags_are_reported() {
    flags(
        "--artifacts ../out",
        expect![
            "--artifacts: `../out` must be inside the job's working directory; use a relative path without `..`"
        ],
    );
    flags(
        "--artifacts /out",
        expect![
            "--artifacts: `/out` must be inside the job's working directory; use a relative path without `..`"
        ],
    );
    flags(
        "--artifacts ''",
        expect!["--artifacts: the path is empty; use `.` for the whole working directory"],
    );
    flags("--artifacts a --artifacts a/", expect![[r#"--artifacts: "a" is listed twice"#]]);
    flags(
        "--input train",
        expect![
            "line: --input: `train` is not JOB[.TASK][:PATH][=DIR], such as 12 or 12:out/model.pt=data"
        ],
    );
    flags("--input 0", expect!["--input: there is no job 0; job ids start at 1"]);
    flags(
        "--input 1=a/../..",
        expect![
            "--input: `a/../..` must be inside the job's working directory; use a relative path without `..`"
        ],
    );
    flags(
        "--secret TOKEN=value",
        expect![
            "--secret: a secret's name must be an environment variable name such as HF_TOKEN: up to 128 letters, digits and `_`, not starting with a digit"
        ],
    );
    flags(
        "--secret DRIGS_TOKEN",
        expect!["--secret: secret names that start with DRIGS_ are reserved; choose another"],
    );
    flags("--port 0", expect!["line: --port: `0` is not a port (1 to 65535)"]);
    flags(
        "--service My_Chat",
        expect![[
            r#"--service: "My_Chat" is not a service name; use up to 63 lowercase letters, digits and `-`, starting and ending with a letter or digit"#
        ]],
    );
    flags("--ready-path /health", expect!["--ready-path: requires a service name (--service)"]);
    flags(
        "--service chat --ready-path health",
        expect![
            "--ready-path: the readiness check must be a URL path such as /health, of at most 1024 characters"
        ],
    );
    flags(
        "--checkpoint-sync --checkpoint-dir ../saved",
        expect![
            "--checkpoint-dir: `../saved` must be inside the job's working directory; use a relative path without `..`"
        ],
    );
}

#[test]
fn invalid_keys_are_reported() {
    file(
        "{execution: {entrypoint: job}, files_handle: abc}",
        expect![
            "job.yaml:1:46: `abc` is invalid: expected HASH:SIZE, as returned by a file upload (POST /v1/files)"
        ],
    );
    file(
        "{execution: {entrypoint: job}, checkpoint: {sync: true, enabled: false}}",
        expect!["job.yaml:1:51: checkpoint sync requires checkpoints to be enabled"],
    );
}

#[test]
fn artifact_patterns_are_kept() {
    flags(
        "--artifacts './run-[0-9]?/*.pt'",
        expect![[r#"
            name = "true"
            remote = {"artifacts":["run-[0-9]?/*.pt"]}
        "#]],
    );
}
