//! Reproduces public bug reports about NVML and its clients with the mock library. Test names carry the report numbers.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use expect_test::{Expect, expect};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    Driver, Watcher,
    health::HealthTracker,
    health_file::HealthFile,
    reader::{Reader, Unavailable},
};
use crate::system::gpu::delay::Cause;
use drigs_core::model::{Bytes, GpuHealth, Millis, Timestamp};

/// A machine with a mock driver that is controlled by `state.json`.
struct Machine {
    /// Declared before `dir`, because dropping the reader calls the mock library, which reads that directory.
    reader: Reader,
    dir: TempDir,
    tracker: HealthTracker,
    now: Timestamp,
}

const GIB: u64 = 1 << 30;

/// Returns healthy GPUs with the space-separated UUIDs in `names`.
fn gpus(names: &str) -> Vec<Value> {
    names.split(' ').map(|name| json!({ "uuid": name })).collect()
}

/// Returns a mock state with one GPU, these processes, and a process entry size of `entry` bytes.
fn processes(entry: usize, processes: Value) -> Value {
    json!({ "process_entry": entry, "gpus": [{ "uuid": "a", "processes": processes }] })
}

fn ghost(pid: u64, memory: impl Into<Value>) -> Value {
    json!({ "pid": pid, "memory": memory.into(), "ghost": true })
}

impl Machine {
    fn new(state: Value) -> Machine {
        Machine::without(&[], state)
    }

    /// Creates a machine whose library lacks `functions`, like that of an old driver.
    fn without(functions: &[&str], state: Value) -> Machine {
        let dir = tempfile::tempdir().unwrap();
        write(&dir, &state);
        let reader = Reader::open(Some(&library(&dir, functions))).unwrap();
        Machine { dir, reader, tracker: HealthTracker::default(), now: Timestamp(0) }
    }

    fn set(&self, state: Value) {
        write(&self.dir, &state);
    }

    /// Polls once, and formats each GPU's health, VRAM and processes.
    fn poll(&mut self) -> String {
        let mut text = String::new();
        let cards =
            Vec::from_iter((0..self.reader.count().unwrap()).map(|it| self.reader.card(it)));
        for (index, card) in (0..).zip(&cards) {
            card.iter().for_each(|card| self.tracker.update(index, card, self.now));
        }
        let answers =
            Vec::from_iter(cards.iter().map(|it| Some(it.as_ref().map_err(String::as_str))));
        let error =
            Some(self.tracker.check_listed(&answers).join("; ")).filter(|it| !it.is_empty());
        let used = Vec::from_iter(cards.iter().flatten().flat_map(|card| &card.parts));
        for gpu in self.tracker.gpus() {
            let health = match &gpu.health {
                GpuHealth::Healthy => "healthy",
                GpuHealth::Quarantined { reason } => reason,
            };
            text += &format!("{} {} {}: {health}", gpu.index, gpu.uuid, gpu.memory);
            if let Some(part) = used.iter().find(|part| part.uuid == gpu.uuid.as_str()) {
                text += &format!("; used {}", Bytes(part.used));
                let holders = part.holders.as_ref().map(|holders| {
                    let memory =
                        |it: Option<u64>| it.map_or("?".into(), |it| Bytes(it).to_string());
                    holders.iter().map(|it| format!(" {}:{}", it.pid, memory(it.memory))).collect()
                });
                text += &holders.unwrap_or_else(|| String::from(" by unknown"));
            }
            text += "\n";
        }
        text + &error.map(|error| error + "\n").unwrap_or_default()
    }

    #[track_caller]
    fn check(&mut self, expected: Expect) {
        expected.assert_eq(&self.poll());
    }
}

fn write(dir: &TempDir, state: &Value) {
    let temp = dir.path().join("draft");
    fs::write(&temp, state.to_string()).unwrap();
    fs::rename(temp, dir.path().join("state.json")).unwrap();
}

/// Copies the mock library into `dir`, hiding the functions in `without` by changing their symbol names.
fn library(dir: &TempDir, without: &[&str]) -> PathBuf {
    let mut bytes =
        fs::read(env::current_exe().unwrap().with_file_name("libfake_nvml.so")).unwrap();
    for function in without {
        let name = format!("\0{function}\0").into_bytes();
        let offsets: Vec<usize> =
            (0..bytes.len() - name.len()).filter(|at| bytes[*at..].starts_with(&name)).collect();
        assert!(!offsets.is_empty(), "the mock library does not export {function}");
        offsets.into_iter().for_each(|at| bytes[at + 1] = b'x');
    }
    let path = dir.path().join("libnvidia-ml.so.1");
    fs::write(&path, bytes).unwrap();
    path
}

#[test]
fn report_1_2_entries_of_any_size_are_read() {
    let four = json!([ghost(100, GIB), ghost(101, GIB), ghost(102, 2 * GIB), ghost(103, 0)]);
    for entry in [16, 24, 32] {
        Machine::new(processes(entry, four.clone())).check(expect![[r#"
            0 a 40G: healthy; used 4G 100:1G 101:1G 102:2G 103:0B
        "#]]);
    }
    let many: Vec<Value> = (0..300).map(|pid| ghost(1000 + pid, 1 << 20)).collect();
    let shown = Machine::new(processes(32, many.into())).poll();
    assert!(shown.contains(" 1299:1M"), "{shown}");
}

#[test]
fn report_3_39_an_implausible_process_list_is_ignored() {
    Machine::new(processes(24, json!([ghost(100, GIB), ghost(4_294_967_295, 1)]))).check(expect![
        [r#"
            0 a 40G: healthy; used 1G by unknown
        "#]
    ]);
    Machine::new(processes(24, json!([ghost(100, 17_000 * GIB)]))).check(expect![[r#"
        0 a 40G: healthy; used 40G by unknown
    "#]]);
}

#[test]
fn report_4_6_old_drivers_use_the_older_functions() {
    let state = || processes(24, json!([ghost(100, GIB)]));
    let new = [
        "nvmlDeviceGetMemoryInfo_v2",
        "nvmlDeviceGetComputeRunningProcesses_v3",
        "nvmlDeviceGetGraphicsRunningProcesses_v3",
    ];
    let old =
        ["nvmlDeviceGetComputeRunningProcesses_v2", "nvmlDeviceGetGraphicsRunningProcesses_v2"];
    Machine::without(&new, state()).check(expect![[r#"
        0 a 40G: healthy; used 1G 100:1G
    "#]]);
    Machine::without(&[&new[..], &old].concat(), state()).check(expect![[r#"
        0 a 40G: healthy; used 600M by unknown
    "#]]);
    // With an old kernel driver, a newer library has the functions but returns an error code.
    let state = json!({ "old_driver": true, "gpus": [{ "uuid": "a", "leaked": 5 * GIB }] });
    Machine::new(state).check(expect![[r#"
        0 a 40G: healthy; used 4.5G
    "#]]);
}

#[test]
fn report_5_7_an_idle_gpu_is_free() {
    Machine::new(json!({ "gpus": gpus("a") })).check(expect![[r#"
        0 a 40G: healthy; used 0B
    "#]]);
}

#[test]
fn report_11_12_13_a_lost_gpu_hides_no_other() {
    let mut machine = Machine::new(json!({ "gpus": gpus("a b c") }));
    machine.poll();
    let mut lost = gpus("a b c");
    lost[1]["lost"] = true.into();
    machine.set(json!({ "gpus": lost }));
    machine.check(expect![[r#"
        0 a 40G: healthy; used 0B
        1 b 40G: the GPU has fallen off the bus
        2 c 40G: healthy; used 0B
    "#]]);
    let fault = json!({ "nvmlDeviceGetTemperature": { "gpus": [2], "code": 15 } });
    machine.set(json!({ "gpus": gpus("a b c"), "faults": fault }));
    machine.check(expect![[r#"
        0 a 40G: healthy; used 0B
        1 b 40G: healthy; used 0B
        2 c 40G: the GPU has fallen off the bus
    "#]]);
    let mut fewer = gpus("a c");
    fewer[1]["bus"] = "0000:03:00.0".into();
    machine.set(json!({ "gpus": fewer }));
    machine.check(expect![[r#"
        0 a 40G: healthy; used 0B
        1 b 40G: the NVIDIA driver no longer lists the GPU
        2 c 40G: healthy; used 0B
    "#]]);
    machine.set(json!({ "gpus": gpus("a b c") }));
    machine.check(expect![[r#"
        0 a 40G: healthy; used 0B
        1 b 40G: healthy; used 0B
        2 c 40G: healthy; used 0B
    "#]]);
}

#[test]
fn report_14_15_only_hardware_xids_cause_a_timed_quarantine() {
    let mut machine = Machine::new(json!({ "gpus": gpus("a") }));
    machine.poll();
    let mut state = |xids: &[u64], after: Millis| {
        machine.set(json!({ "gpus": [{ "uuid": "a", "xids": xids, "recovery_action": 0 }] }));
        machine.now = machine.now + after;
        machine.poll()
    };
    let shown = [
        state(&[31, 94], Millis(0)),
        state(&[31, 94, 95], Millis(0)),
        state(&[31, 94, 95], Millis::from_secs(29)),
        state(&[31, 94, 95], Millis::from_secs(1)),
        state(&[31, 94, 95, 79], Millis(0)),
        state(&[31, 94, 95, 79], Millis::from_secs(59)),
        state(&[31, 94, 95, 79], Millis::from_secs(1)),
    ];
    expect![[r#"
        0 a 40G: healthy; used 0B
        0 a 40G: uncontained memory error (XID 95); used 0B
        0 a 40G: uncontained memory error (XID 95); used 0B
        0 a 40G: healthy; used 0B
        0 a 40G: the GPU has fallen off the bus (XID 79); used 0B
        0 a 40G: the GPU has fallen off the bus (XID 79); used 0B
        0 a 40G: healthy; used 0B
    "#]]
    .assert_eq(&shown.concat());
}

#[test]
fn report_16_30_health_survives_an_agent_restart_but_not_a_reboot() {
    let mut machine = Machine::new(json!({ "gpus": gpus("a") }));
    machine.poll();
    machine.set(json!({ "gpus": [{ "uuid": "a", "xids": [79], "recovery_action": 0 }] }));
    machine.poll();
    let dir = machine.dir.path();
    HealthFile::new(dir, "this boot").write(&machine.tracker);
    assert!(!HealthFile::new(dir, "another boot").read().unwrap().1);
    for boot in ["this boot", "another boot"] {
        let (_, snapshot) = Watcher::new(Driver::new(None), dir, boot);
        let snapshot = snapshot.borrow();
        assert_eq!(snapshot.delays[&snapshot.gpus[0].uuid].cause, Cause::Starting);
    }
    machine.tracker = HealthFile::new(dir, "this boot").read().unwrap().0;
    machine.tracker.forget_health();
    machine.check(expect![[r#"
        0 a 40G: the GPU has fallen off the bus (XID 79); used 0B
    "#]]);
}

#[test]
fn report_20_a_driver_version_mismatch_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, &json!({ "faults": { "nvmlInit_v2": { "code": 18 } } }));
    let error = Reader::open(Some(&library(&dir, &[]))).err().unwrap();
    expect![[r#"
        Broken(
            "the NVIDIA driver was upgraded, but the old version is still loaded; reboot the machine",
        )
    "#]]
    .assert_debug_eq(&error);
    let missing = Reader::open(Some(Path::new("/nowhere/libnvidia-ml.so.1"))).err().unwrap();
    assert!(matches!(missing, Unavailable::Absent(_)), "{missing:?}");
}

#[test]
fn report_32_gpus_are_identified_by_uuid() {
    let mut machine = Machine::new(json!({ "gpus": gpus("a b") }));
    machine.poll();
    let mut swapped = gpus("b a");
    swapped[0]["bus"] = "0000:02:00.0".into();
    swapped[1]["bus"] = "0000:01:00.0".into();
    machine.set(json!({ "gpus": swapped }));
    machine.check(expect![[r#"
        0 a 40G: healthy; used 0B
        1 b 40G: healthy; used 0B
    "#]]);
}

#[test]
fn report_36_slices_are_offered_in_place_of_their_gpu() {
    let slice = |uuid: &str| json!({ "uuid": uuid, "name": "A100 MIG 1g.5gb", "memory": 5 * GIB });
    let sliced = json!({ "uuid": "a", "mig": [slice("MIG-1"), null, slice("MIG-2")] });
    let mut machine = Machine::new(json!({ "gpus": gpus("a b") }));
    machine.poll();
    machine.set(json!({ "gpus": [sliced, { "uuid": "b" }] }));
    machine.check(expect![[r#"
        0 MIG-1 5G: healthy; used 0B
        1 MIG-2 5G: healthy; used 0B
        2 b 40G: healthy; used 0B
    "#]]);
}

#[test]
fn report_37_unified_memory_gpus_report_host_memory() {
    let gpu = json!({ "uuid": "a", "name": "NVIDIA GB10", "memory": null });
    let mut machine = Machine::new(json!({ "gpus": [gpu] }));
    machine.poll();
    assert_eq!(machine.tracker.gpus()[0].memory, crate::system::machine::memory().unwrap());
}

#[test]
fn a_gpu_without_a_pci_address_is_offered() {
    let gpu = json!({ "uuid": "a", "name": "Orin (nvgpu)", "memory": null });
    let fault = json!({ "nvmlDeviceGetPciInfo_v3": { "code": 3 } });
    let mut machine = Machine::new(json!({ "gpus": [gpu], "faults": fault }));
    machine.poll();
    let gpus = machine.tracker.gpus();
    assert!(matches!(&gpus[..], [gpu] if gpu.is_healthy()), "{gpus:?}");
}

#[test]
fn report_38_unavailable_process_vram_is_unknown() {
    Machine::new(processes(24, json!([ghost(100, Value::Null)]))).check(expect![[r#"
        0 a 40G: healthy; used 0B 100:?
    "#]]);
}

#[test]
fn report_58_inaccessible_gpus_are_reported_and_the_others_offered() {
    let fault = json!({ "nvmlDeviceGetHandleByIndex_v2": { "gpus": [2, 3], "code": 4 } });
    Machine::new(json!({ "gpus": gpus("a b c d"), "faults": fault })).check(expect![[r#"
        0 a 40G: healthy; used 0B
        1 b 40G: healthy; used 0B
        GPU 2 is unavailable: no permission to access the GPU; GPU 3 is unavailable: no permission to access the GPU
    "#]]);
}

#[test]
fn memory_faults_cause_a_quarantine() {
    let gpu = |uuid: &str, key: &str, value: Value| json!({ "uuid": uuid, key: value });
    let mut machine = Machine::new(json!({ "gpus": [
        gpu("failed", "remapped_rows", json!([0, 9, 1, 1])),
        gpu("pending", "remapped_rows", json!([0, 9, 1, 0])),
        gpu("retiring", "pages_pending", true.into()),
        gpu("counting", "ecc_errors", 7.into()),
    ] }));
    machine.check(expect![[r#"
        0 failed 40G: memory row remapping failed; replace the GPU; used 0B
        1 pending 40G: memory row remapping is pending; reset the GPU; used 0B
        2 retiring 40G: memory page retirement is pending; reset the GPU; used 0B
        3 counting 40G: healthy; used 0B
    "#]]);
    let mut reset = gpus("failed pending retiring counting");
    reset[3]["ecc_errors"] = 8.into();
    machine.set(json!({ "gpus": reset }));
    machine.check(expect![[r#"
        0 failed 40G: healthy; used 0B
        1 pending 40G: healthy; used 0B
        2 retiring 40G: healthy; used 0B
        3 counting 40G: uncorrectable ECC error; used 0B
    "#]]);
}

#[test]
fn topology_matches_nvidia_smi() {
    let gpu = |uuid: &str, levels: [u32; 4], nvlinks: &[&str]| json!({ "uuid": uuid, "levels": levels, "nvlinks": nvlinks });
    let (a, b, switch) = ("0000:01:00.0", "0000:02:00.0", "0000:99:00.0");
    let mut machine = Machine::new(json!({ "gpus": [
        gpu("a", [0, 10, 40, 50], &[b, b]),
        gpu("b", [10, 0, 40, 50], &[a, a]),
        gpu("c", [40, 40, 0, 20], &[switch, switch, switch]),
        gpu("d", [50, 50, 20, 0], &[switch, switch]),
    ] }));
    machine.poll();
    for (index, uuid) in (0..).zip(["a", "b", "c", "d"]) {
        let links = machine.reader.links(index).unwrap();
        machine.tracker.set_links(uuid, &links);
    }
    expect![[r#"
        NV2
        NODE NODE
        SYS SYS NV2"#]]
    .assert_eq(&machine.tracker.topology().unwrap().to_string());
}

#[test]
fn a_gpu_that_needs_a_reset_stays_quarantined() {
    // XIDs, the driver's recovery action, and whether the GPU is healthy at once and after a day.
    let cases: [(&[u64], Option<u32>, [bool; 2]); 7] = [
        (&[79, 95, 110, 136, 140, 143, 155, 156, 158], None, [false, false]),
        (&[74, 144, 150, 154], None, [false, true]),
        (&[13, 31, 43, 45, 109], None, [true, true]),
        (&[140], Some(0), [false, true]),
        (&[145, 154], Some(0), [true, true]),
        (&[109, 145], Some(1), [false, false]),
        (&[154], Some(2), [false, false]),
    ];
    for (xids, action, expected) in cases {
        for xid in xids {
            let mut machine = Machine::new(json!({ "gpus": gpus("a") }));
            machine.poll();
            machine.set(
                json!({ "gpus": [{ "uuid": "a", "xids": [xid], "recovery_action": action }] }),
            );
            let healthy = [0, 24].map(|hours| {
                machine.now = machine.now + Millis::from_hours(hours);
                machine.poll().contains("healthy")
            });
            assert_eq!(healthy, expected, "XID {xid}, action {action:?}");
        }
    }
}

#[test]
fn cached_pages_of_a_numa_node_are_not_in_use() {
    for (numa_node, used) in [(None, 9 * GIB), (Some(1), 0)] {
        let gpu = json!({ "uuid": "a", "numa_node": numa_node, "leaked": 9 * GIB });
        assert_eq!(
            Machine::new(json!({ "gpus": [gpu] })).reader.card(0).unwrap().parts[0].used,
            used
        );
    }
}

#[test]
fn a_timeout_of_the_driver_is_no_error_of_the_card() {
    for code in [10, 27] {
        let faults = json!({ "nvmlDeviceGetUUID": { "code": code } });
        let mut machine = Machine::new(json!({ "gpus": gpus("a"), "faults": faults }));
        assert_eq!(machine.reader.card(0).unwrap_err(), super::reader::BUSY);
    }
}

#[test]
fn mps_clients_are_listed_once() {
    let client = |pid: u32| json!({ "pid": pid, "memory": GIB, "ghost": true, "mps": true });
    let shown =
        Machine::new(processes(24, json!([ghost(100, GIB), client(100), client(101)]))).poll();
    assert!(shown.ends_with("G 100:1G 101:1G\n") && shown.matches("100:").count() == 1, "{shown}");
}
