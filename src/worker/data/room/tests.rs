//! The order of deletion, on real directories.

use std::{
    fs::{self, File},
    path::PathBuf,
    time::{Duration, SystemTime},
};

use tempfile::TempDir;

use super::*;
use crate::data::attempt_dir::{EXPENDABLE, KEEP, Loss, Retention, age_and_prune, given, prune};
use crate::data::settings::setup::Entry;
use drigs_core::model::Bytes;

const MIB: u64 = 1 << 20;
const DAY: Duration = Duration::from_secs(86_400);

fn data_dir() -> (TempDir, DataDir) {
    let root = TempDir::new().unwrap();
    let dir = DataDir::create(root.path()).unwrap();
    (root, dir)
}

fn write(path: PathBuf) -> PathBuf {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, vec![1; MIB as usize]).unwrap();
    path
}

/// Fills an entry that was last used `hours` ago. Returns its file, and the lock that holds it.
fn fill(entry: &Entry, hours: u64, is_complete: bool) -> (PathBuf, File) {
    let lock = entry.hold().unwrap();
    let file = write(entry.path().join("data"));
    if is_complete {
        File::create(entry.path().join("complete")).unwrap();
    }
    lock.set_modified(SystemTime::now() - Duration::from_secs(hours * 3600)).unwrap();
    (file, lock)
}

fn idle(entry: &Entry, hours: u64, is_complete: bool) -> PathBuf {
    let (file, lock) = fill(entry, hours, is_complete);
    // A concurrent test may have forked with this descriptor open.
    lock.unlock().unwrap();
    file
}

/// Archives an attempt with these `markers`. Returns its uploaded file and its output file.
fn finished(dir: &DataDir, job: u64, markers: &[&str]) -> [PathBuf; 2] {
    let id = format!("{job}.0.1").parse().unwrap();
    let attempt = dir.attempt(id);
    write(attempt.files().join("train.py"));
    given::record(attempt.path()).unwrap();
    write(attempt.files().join("model.pt"));
    fs::write(attempt.output(), "saved").unwrap();
    markers.iter().for_each(|it| fs::write(attempt.path().join(it), "").unwrap());
    dir.settle(id).unwrap();
    ["train.py", "model.pt"].map(|it| dir.find(id).unwrap().files().join(it))
}

fn age(dir: &DataDir, days: u32) {
    age_and_prune(dir, &Retention::default(), 30 * DAY, days * DAY).unwrap();
}

/// kubernetes/kubernetes#44951: the collector tried to delete images that were in use.
#[test]
fn all_stores_give_way_in_one_order() {
    let (_root, dir) = data_dir();
    let (in_use, _lock) = fill(&Entry::of_dataset(&dir, "in-use"), 9, true);
    let [_, old] = finished(&dir, 1, &[]);
    [0, 29].into_iter().for_each(|days| age(&dir, days));
    let ([upload, new], [_, stored]) = (finished(&dir, 2, &[]), finished(&dir, 3, &[EXPENDABLE]));
    let expected = [
        write(dir.root().join(CHUNKS).join("ann/chunk")),
        idle(&Entry::of_user(&dir, &"ann".into()), 3, false),
        idle(&Entry::of_image(&dir, "key", "0"), 2, true),
        idle(&Entry::of_dataset(&dir, "idle"), 1, true),
        idle(&Entry::of_dataset(&dir, "wanted"), 0, true),
        stored,
        upload,
        dir.finished().join("3.0.1/output"),
    ];
    let delete_one = || {
        let need = Need { least: 1, wanted: 1, up_to: Cost::JobOutput };
        let chosen = order::choose(dir.list(Resource::Bytes, need.up_to), need);
        chosen.iter().filter(|it| dir.delete(it)).count()
    };
    for (index, path) in expected.iter().enumerate() {
        assert_eq!(delete_one(), 1);
        assert!(!path.exists() && expected[index + 1..].iter().all(|it| it.exists()), "{path:?}");
    }
    assert_eq!(delete_one(), 0);
    assert!(in_use.exists() && new.exists() && old.exists());
    assert_eq!(Loss::Expired.recorded(&dir).count(), 0);
    age(&dir, 2);
    assert!(new.exists() && !old.exists());
    let [deleted] = Vec::from_iter(Loss::Expired.recorded(&dir))[..] else {
        panic!("not recorded")
    };
    Loss::Expired.forget(&dir, deleted);
    assert_eq!((deleted.task.job.0, Loss::Expired.recorded(&dir).count()), (1, 0));
}

/// hashicorp/nomad#3421: the limit on the number of finished allocations removed those that someone had to examine. In
/// google/turbinia#915, output that was already uploaded filled the workers.
#[test]
fn output_files_are_exempt_from_the_limits_unless_they_are_expendable() {
    let (_root, dir) = data_dir();
    let markers: [&[&str]; 4] = [&[], &[EXPENDABLE, KEEP], &[EXPENDABLE], &[]];
    let files = Vec::from_iter((1..).zip(markers).map(|(job, it)| finished(&dir, job, it)));
    fs::remove_file(&files[3][1]).unwrap();
    assert_eq!(prune(&dir, &Retention { count: 0, ..Retention::default() }).unwrap(), 2);
    let left = Vec::from_iter(files.iter().map(|it| it.each_ref().map(|it| it.exists())));
    assert_eq!(left, [[false, true], [false, true], [false, false], [false, false]]);
    let total: u64 = dir.archive().sizes().values().map(|it| it.bytes).sum();
    assert_eq!(total / MIB, 2);
}

/// netdata/netdata#4109 and mobius-home/mobius#120: data with a date in the future was deleted, or never expired.
#[test]
fn finished_attempts_age_only_while_the_worker_counts() {
    let (_root, dir) = data_dir();
    let set_date = |job, date| {
        File::open(dir.finished().join(format!("{job}.0.1"))).unwrap().set_modified(date).unwrap()
    };
    let markers: [&[&str]; 3] = [&[EXPENDABLE], &[], &[]];
    let files = Vec::from_iter((1..).zip(markers).map(|(job, it)| finished(&dir, job, it)));
    let kept_after = |dir: &DataDir, days| {
        age(dir, days);
        Vec::from_iter(files.iter().map(|it| it[1].exists()))
    };
    set_date(1, SystemTime::now() - DAY * 365);
    set_date(2, SystemTime::now() + DAY * 365);
    fs::write(dir.root().join("ages.json"), "{\"1.0.1\":").unwrap();
    assert_eq!([kept_after(&dir, 60), kept_after(&dir, 7)], [[true; 3]; 2]);
    // The worker restarts, and can then no longer write the ages.
    let dir = DataDir::at(dir.root());
    assert_eq!(kept_after(&dir, 1), [false, true, true]);
    fs::remove_file(dir.root().join("ages.json")).unwrap();
    fs::create_dir(dir.root().join("ages.json")).unwrap();
    assert_eq!(kept_after(&dir, 22), [false, true, true]);
    // Another attempt has taken the name.
    set_date(3, SystemTime::now() + DAY);
    assert_eq!(kept_after(&dir, 1), [false, false, true]);
    // The owner is told only of files that were stored nowhere else.
    assert_eq!(Vec::from_iter(Loss::Expired.recorded(&dir)), ["2.0.1".parse().unwrap()]);
    assert_eq!(Loss::Evicted.recorded(&dir).count(), 0);
}

/// google/wireit#1481: an entry that is needed, but not read, must not count as old.
#[test]
fn limits_evict_the_oldest_entries_that_no_job_needs() {
    let (_root, dir) = data_dir();
    let (dataset, user) =
        (|name| Entry::of_dataset(&dir, name), |name: &str| Entry::of_user(&dir, &name.into()));
    let held = [
        fill(&dataset("in-use"), 9, true),
        fill(&dataset("filling"), 9, false),
        fill(&user("busy"), 9, false),
    ];
    let kept = [
        idle(&dataset("wanted"), 9, true),
        idle(&dataset("new"), 1, true),
        idle(&user("starting"), 0, false),
    ];
    let evicted = [
        idle(&dataset("old"), 5, true),
        idle(&dataset("partial"), 1, false),
        idle(&user("idle"), 1, false),
    ];
    dataset("wanted").mark_wanted();
    trim(
        &dir,
        Limits { each_user: Bytes(1000), all_datasets: Bytes(7 * MIB / 2), all_images: Bytes(0) },
    );
    assert!(held.iter().map(|it| &it.0).chain(&kept).all(|it| it.exists()));
    assert_eq!(evicted.map(|it| it.exists()), [false; 3]);
}

/// hashicorp/nomad#18034: a full disk made the collector delete the directories of allocations early.
#[test]
fn no_need_for_room_deletes_output_files_within_the_retention_period() {
    let (_root, dir) = data_dir();
    let [_, model] = finished(&dir, 1, &[]);
    [0, 29].into_iter().for_each(|days| age(&dir, days));
    assert!(!for_attempt(&dir, 1, MIB) && !for_full_disk(&dir));
    assert!(dir.list(Resource::Inodes, Cost::JobOutput).is_empty());
    assert!(model.exists());
}

#[test]
fn only_a_lack_of_space_deletes_anything() {
    let (_root, dir) = data_dir();
    let [file, _] = finished(&dir, 1, &[EXPENDABLE]);
    let fail = |kind: io::ErrorKind| {
        assert_eq!(retry(&dir, || Err::<(), _>(kind.into())).unwrap_err().kind(), kind);
    };
    fail(io::ErrorKind::ReadOnlyFilesystem);
    assert!(file.exists());
    // Other tests may free space on this file system just then, so that nothing needs to go.
    (0..100).take_while(|_| file.exists()).for_each(|_| fail(io::ErrorKind::StorageFull));
    assert!(!file.exists());
}
