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
struct Bad {
    root: TempDir,
    file: File,
}

impl Bad {
    fn new() -> Bad {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("disk")).unwrap();
        fs::create_dir(root.path().join("disk-2")).unwrap();
        let path = root.path().join("inject");
        fs::write(&path, [0; WORDS * 8]).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        Bad { root, file }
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

fn give(child: &mut Child, bytes: &[u8]) {
    child.stdin.as_mut().unwrap().write_all(bytes).unwrap();
}

fn end(mut child: Child) -> Output {
    drop(child.stdin.take());
    child.wait_with_output().unwrap()
}

fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_so() {
        assert!(Instant::now() < deadline, "timed out after 30 s waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}

#[test]
fn a_disk_is_slow_from_one_moment_to_another() {
    let bad = Bad::new();
    let mut dd = bad.dd("disk/file");
    give(&mut dd, b"a");
    wait_until("the first byte", || length(&bad.path("disk/file")) == 1);
    assert_eq!(bad.get(SLOWED), 0);
    bad.set(DELAY, 300_000);
    let began = Instant::now();
    give(&mut dd, b"b");
    wait_until("the second byte", || length(&bad.path("disk/file")) == 2);
    assert!(began.elapsed() >= Duration::from_millis(300), "after {:?}", began.elapsed());
    let output = end(dd);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(bad.get(SLOWED), 2, "a write and a sync");
    assert_eq!(bad.get(LOADED), 1);
}

#[test]
fn the_next_write_fails_and_those_after_it_do_not() {
    let bad = Bad::new();
    bad.set(WRITE_ERRNO, 5);
    bad.set(FAILING_WRITES, 1);
    let mut dd = bad.dd("disk/file");
    give(&mut dd, b"a");
    let output = end(dd);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("Input/output error") && !output.status.success(), "{said}");
    assert_eq!(bad.get(FAILED), 1);
    let mut dd = bad.dd("disk/file");
    give(&mut dd, b"a");
    assert!(end(dd).status.success());
}

#[test]
fn syncs_fail_for_good_and_writes_do_not() {
    let bad = Bad::new();
    bad.set(SYNC_ERRNO, 28);
    bad.set(FAILING_SYNCS, u64::MAX);
    for _ in 0..2 {
        let before = bad.get(FAILED);
        let mut dd = bad.dd("disk/file");
        give(&mut dd, b"a");
        let output = end(dd);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("No space left") && !output.status.success(), "{said}");
        // Some versions of `dd` retry the sync.
        assert!(bad.get(FAILED) > before);
        assert_eq!(length(&bad.path("disk/file")), 1);
    }
}

#[test]
fn other_disks_are_well() {
    let bad = Bad::new();
    bad.set(FAILING_WRITES, u64::MAX);
    bad.set(WRITE_ERRNO, 5);
    // `disk-2` has the faulty directory's name as a prefix.
    for name in ["file", "disk-2/file"] {
        let mut dd = bad.dd(name);
        give(&mut dd, b"a");
        assert!(end(dd).status.success(), "{name}");
    }
    assert_eq!(bad.get(FAILED), 0);
}

#[test]
fn a_clock_jumps_there_and_back_while_it_is_read() {
    let bad = Bad::new();
    let mut date = bad.command("date").args(["-f", "-", "+%s"]).spawn().unwrap();
    let hour = 3600;
    bad.set(AHEAD, hour * 1_000_000_000);
    give(&mut date, b"now\n");
    wait_until("a reading", || bad.get(SHIFTED) > 0);
    let readings = bad.get(SHIFTED);
    bad.set(AHEAD, (hour * 1_000_000_000).wrapping_neg());
    give(&mut date, b"now\n");
    wait_until("another reading", || bad.get(SHIFTED) > readings);
    let output = end(date);
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let told: Vec<u64> = said.lines().map(|line| line.parse().unwrap()).collect();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    assert!(told[0].abs_diff(now + hour) < 100, "{said} at {now}");
    assert!(told[1].abs_diff(now - hour) < 100, "{said} at {now}");
}

#[test]
fn without_being_told_where_it_does_nothing() {
    let bad = Bad::new();
    bad.set(AHEAD, u64::MAX / 4);
    let mut command = bad.command("date");
    let output = command.arg("+%s").env_remove("CHAOS_INJECT").output().unwrap();
    let told: u64 = String::from_utf8_lossy(&output.stdout).trim().parse().unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    assert!(told.abs_diff(now) < 100, "{told} at {now}");
    assert_eq!(bad.get(LOADED), 0);
}
