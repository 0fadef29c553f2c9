//! Loads the library into `dd` and `date`, and changes its faults while they run.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use tempfile::TempDir;
use test_support::wait::wait_until;

const WORDS: usize = 10;
const DELAY: u64 = 0;
const FAILING_WRITES: u64 = 1;
const WRITE_ERRNO: u64 = 2;
const FAILING_SYNCS: u64 = 3;
const SYNC_ERRNO: u64 = 4;
const AHEAD: u64 = 5;
const SLOWED: u64 = 6;
const FAILED: u64 = 7;
const SHIFTED: u64 = 8;
const LOADED: u64 = 9;

/// A faulty directory, a healthy one, and the control file.
struct Fixture {
    root: TempDir,
    file: File,
}

impl Fixture {
    fn new() -> Fixture {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("disk")).unwrap();
        fs::create_dir(root.path().join("disk-2")).unwrap();
        let path = root.path().join("inject");
        fs::write(&path, [0; WORDS * 8]).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        Fixture { root, file }
    }

    fn set(&self, word: u64, value: u64) {
        self.file.write_all_at(&value.to_ne_bytes(), word * 8).unwrap();
    }

    fn get(&self, word: u64) -> u64 {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, word * 8).unwrap();
        u64::from_ne_bytes(bytes)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("LD_PRELOAD", library())
            .env("CHAOS_INJECT", self.path("inject"))
            .env("CHAOS_INJECT_DIR", self.path("disk"))
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Starts a `dd` that writes each input byte to `name` and calls `fdatasync` at the end.
    fn dd(&self, name: &str) -> Child {
        let target = format!("of={}", self.path(name).display());
        self.command("dd").args(["bs=1", "conv=fdatasync", &target]).spawn().unwrap()
    }
}

/// Finds the library, which Cargo puts in this executable's directory or its parent.
fn library() -> PathBuf {
    let own = std::env::current_exe().unwrap();
    let mut dirs = own.ancestors().skip(1).take(2).map(|dir| dir.join("libchaos_preload.so"));
    dirs.find(|path| path.exists()).expect("cargo has built the library")
}

fn feed(child: &mut Child, bytes: &[u8]) {
    child.stdin.as_mut().unwrap().write_all(bytes).unwrap();
}

fn finish(mut child: Child) -> Output {
    drop(child.stdin.take());
    child.wait_with_output().unwrap()
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}

#[test]
fn delay_applies_to_a_running_process() {
    let fixture = Fixture::new();
    let mut dd = fixture.dd("disk/file");
    feed(&mut dd, b"a");
    wait_until("the first byte", || length(&fixture.path("disk/file")) == 1);
    assert_eq!(fixture.get(SLOWED), 0);
    fixture.set(DELAY, 300_000);
    let began = Instant::now();
    feed(&mut dd, b"b");
    wait_until("the second byte", || length(&fixture.path("disk/file")) == 2);
    assert!(began.elapsed() >= Duration::from_millis(300), "after {:?}", began.elapsed());
    let output = finish(dd);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fixture.get(SLOWED), 2, "a write and a sync");
    assert_eq!(fixture.get(LOADED), 1);
}

#[test]
fn the_history_file_meets_only_lasting_failures() {
    let fixture = Fixture::new();
    fixture.set(WRITE_ERRNO, 5);
    for (failures, succeeds) in [(1, true), (u64::MAX, false)] {
        fixture.set(FAILING_WRITES, failures);
        let mut dd = fixture.dd("disk/history.db-wal");
        feed(&mut dd, b"a");
        assert_eq!(finish(dd).status.success(), succeeds);
        assert_eq!(fixture.get(FAILING_WRITES), failures);
    }
}

#[test]
fn the_next_write_fails_and_those_after_it_do_not() {
    let fixture = Fixture::new();
    fixture.set(WRITE_ERRNO, 5);
    fixture.set(FAILING_WRITES, 1);
    let mut dd = fixture.dd("disk/file");
    feed(&mut dd, b"a");
    let output = finish(dd);
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains("Input/output error") && !output.status.success(), "{printed}");
    assert_eq!(fixture.get(FAILED), 1);
    let mut dd = fixture.dd("disk/file");
    feed(&mut dd, b"a");
    assert!(finish(dd).status.success());
}

#[test]
fn all_syncs_fail_while_writes_succeed() {
    let fixture = Fixture::new();
    fixture.set(SYNC_ERRNO, 28);
    fixture.set(FAILING_SYNCS, u64::MAX);
    for _ in 0..2 {
        let before = fixture.get(FAILED);
        let mut dd = fixture.dd("disk/file");
        feed(&mut dd, b"a");
        let output = finish(dd);
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(printed.contains("No space left") && !output.status.success(), "{printed}");
        // Some versions of `dd` retry the sync.
        assert!(fixture.get(FAILED) > before);
        assert_eq!(length(&fixture.path("disk/file")), 1);
    }
}

#[test]
fn other_directories_are_unaffected() {
    let fixture = Fixture::new();
    fixture.set(FAILING_WRITES, u64::MAX);
    fixture.set(WRITE_ERRNO, 5);
    // `disk-2` has the faulty directory's name as a prefix.
    for name in ["file", "disk-2/file"] {
        let mut dd = fixture.dd(name);
        feed(&mut dd, b"a");
        assert!(finish(dd).status.success(), "{name}");
    }
    assert_eq!(fixture.get(FAILED), 0);
}

#[test]
fn clock_offset_applies_to_a_running_process() {
    let fixture = Fixture::new();
    let mut date = fixture.command("date").args(["-f", "-", "+%s"]).spawn().unwrap();
    let hour = 3600;
    fixture.set(AHEAD, hour * 1_000_000_000);
    feed(&mut date, b"now\n");
    wait_until("a reading", || fixture.get(SHIFTED) > 0);
    let readings = fixture.get(SHIFTED);
    fixture.set(AHEAD, (hour * 1_000_000_000).wrapping_neg());
    feed(&mut date, b"now\n");
    wait_until("another reading", || fixture.get(SHIFTED) > readings);
    let output = finish(date);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let seconds: Vec<u64> = printed.lines().map(|line| line.parse().unwrap()).collect();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    assert!(seconds[0].abs_diff(now + hour) < 100, "{printed} at {now}");
    assert!(seconds[1].abs_diff(now - hour) < 100, "{printed} at {now}");
}

#[test]
fn inactive_without_a_control_file() {
    let fixture = Fixture::new();
    fixture.set(AHEAD, u64::MAX / 4);
    let mut command = fixture.command("date");
    let output = command.arg("+%s").env_remove("CHAOS_INJECT").output().unwrap();
    let seconds: u64 = String::from_utf8_lossy(&output.stdout).trim().parse().unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    assert!(seconds.abs_diff(now) < 100, "{seconds} at {now}");
    assert_eq!(fixture.get(LOADED), 0);
}
