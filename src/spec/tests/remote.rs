//! Tests of the flags and job file keys for artifacts, inputs, secrets, ports and services.

use expect_test::expect;

use super::{file, flags};

#[test]
fn paths_are_normalized() {
    flags("--artifacts ./out// --artifacts 'a b' --artifacts ./", expect![""]);
    flags("--checkpoint-sync --checkpoint-dir ./saved/", expect![""]);
}

#[test]
fn inputs_imply_dependencies() {
    flags("--input 3 --input 3_1:out/=data -d afterany:4 --input 4=.", expect![""]);
    flags("--input 5:epoch=3.ckpt=", expect![""]);
}

#[test]
fn secret_replaces_a_variable_of_the_same_name() {
    flags("--secret HF_HOME -e HF_HOME", expect![""]);
}

#[test]
fn services_and_ports() {
    flags("--port 8888", expect![""]);
    flags("--service chat --port 80 --ready-path /health --service-shared", expect![""]);
}

#[test]
fn job_file_takes_single_values_and_short_forms() {
    file(
        "{execution: {entrypoint: job}, artifacts: out, inputs: 3, ports: 80, service: chat}",
        expect![""],
    );
    file("{execution: {entrypoint: job}, checkpoint: {sync: false}, secrets: []}", expect![""]);
}

#[test]
fn invalid_flags_are_reported() {
    flags("--artifacts ../out", expect![""]);
    flags("--artifacts /out", expect![""]);
    flags("--artifacts ''", expect![""]);
    flags("--artifacts a --artifacts a/", expect![""]);
    flags("--input train", expect![""]);
    flags("--input 0", expect![""]);
    flags("--input 1=a/../..", expect![""]);
    flags("--secret TOKEN=value", expect![""]);
    flags("--secret DRIGS_TOKEN", expect![""]);
    flags("--port 0", expect![""]);
    flags("--service My_Chat", expect![""]);
    flags("--ready-path /health", expect![""]);
    flags("--service chat --ready-path health", expect![""]);
    flags("--checkpoint-sync --checkpoint-dir ../saved", expect![""]);
}

#[test]
fn invalid_keys_are_reported() {
    file("{execution: {entrypoint: job}, files_handle: abc}", expect![""]);
    file("{execution: {entrypoint: job}, checkpoint: {sync: true, enabled: false}}", expect![""]);
}
