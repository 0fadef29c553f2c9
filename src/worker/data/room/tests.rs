//! The order of deletion, on real directories.

use std::{
    fs::{self, File},
    path::PathBuf,
    time::{Duration, SystemTime},
};

use tempfile::TempDir;

use super::*;
use crate::data::attempt_dir::{
    Ended, Exit, KEEP, Loss, Retention, StopCause, Stopped, age_and_prune, prune,
};
use crate::data::settings::setup::Entry;
use drigs_core::model::{Bytes, EndReason, Timestamp};

const MIB: u64 = 1 << 20;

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

/// Archives an attempt that `cause` stopped. Returns the file in its working directory.
fn finished(dir: &DataDir, job: u64, cause: Option<StopCause>) -> PathBuf {
    let id = format!("{job}.0.1").parse().unwrap();
    write(dir.attempt(id).files().join("model.pt"));
    let stopped = cause.map(|cause| Stopped { cause, by: String::new() });
    let exit = Exit { stopped, ..Exit::at_once(Ended::Exit(1), Timestamp(0)) };
    dir.attempt(id).write_exit(&exit).unwrap();
    dir.settle(id).unwrap();
    dir.find(id).unwrap().files().join("model.pt")
}

/// kubernetes/kubernetes#44951: the collector tried to delete images that were in use.
#[test]
fn all_stores_give_way_in_one_order() {
    let (_root, dir) = data_dir();
    let (in_use, _lock) = fill(&Entry::of_dataset(&dir, "in-use"), 9, true);
    let (unsaved, stopped) = (finished(&dir, 1, None), finished(&dir, 2, Some(StopCause::Timeout)));
    File::create(dir.finished().join("1.0.1").join(KEEP)).unwrap();
    let expected = [
        write(dir.root().join(CHUNKS).join("ann/chunk")),
        idle(&Entry::of_user(&dir, &"ann".into()), 3, false),
        idle(&Entry::of_image(&dir, "key", "0"), 2, true),
        idle(&Entry::of_dataset(&dir, "idle"), 1, true),
        idle(&Entry::of_dataset(&dir, "wanted"), 0, true),
        finished(&dir, 3, Some(StopCause::Intent(EndReason::User))),
        dir.finished().join("3.0.1/exit.json"),
    ];
    let delete_one = |disk| {
        let need = Need { least: 1, wanted: 1, up_to: Cost::OnlyCopy };
        let chosen = order::choose(dir.list(Resource::Bytes, need.up_to), need, disk);
        chosen.iter().filter(|it| dir.delete(it)).count()
    };
    let filled_by_others = Usage { used: 100 * MIB, free: 0 };
    for (index, path) in expected.iter().enumerate() {
        assert_eq!(delete_one(filled_by_others), 1);
        assert!(!path.exists() && expected[index + 1..].iter().all(|it| it.exists()), "{path:?}");
    }
    assert_eq!(delete_one(filled_by_others), 0);
    assert!([&in_use, &unsaved, &stopped].iter().all(|it| it.exists()));
    assert_eq!(Loss::Evicted.recorded(&dir).count(), 0);

    assert_eq!(delete_one(Usage { used: 3 * MIB, free: 0 }), 1);
    let [deleted] = Vec::from_iter(Loss::Evicted.recorded(&dir))[..] else {
        panic!("not recorded")
    };
    assert!(dir.find(deleted).is_none() && in_use.exists());
    Loss::Evicted.forget(&dir, deleted);
    assert_eq!(Loss::Evicted.recorded(&dir).count(), 0);
}

/// hashicorp/nomad#3421: the limit on the number of finished allocations removed those that someone had to examine.
#[test]
fn what_drigs_stopped_is_exempt_from_the_size_limits() {
    let (_root, dir) = data_dir();
    let reasons = [EndReason::DiskFull, EndReason::VramLimit, EndReason::Preempted];
    let causes = [StopCause::Timeout, StopCause::Stall, StopCause::LostContact];
    let causes = causes.into_iter().chain(reasons.map(StopCause::Intent));
    let stopped = Vec::from_iter((3..).zip(causes).map(|(job, it)| finished(&dir, job, Some(it))));
    finished(&dir, 1, None);
    finished(&dir, 2, Some(StopCause::Intent(EndReason::User)));
    assert_eq!(prune(&dir, &Retention { count: 0, ..Retention::default() }).unwrap(), 2);
    assert!(stopped.iter().all(|it| it.exists()));
}

/// netdata/netdata#4109 and mobius-home/mobius#120: data with a date in the future was deleted, or never expired.
#[test]
fn finished_attempts_age_only_while_the_worker_counts() {
    let ((_root, dir), day) = (data_dir(), Duration::from_secs(86_400));
    let set_date = |job, date| {
        File::open(dir.finished().join(format!("{job}.0.1"))).unwrap().set_modified(date).unwrap()
    };
    let files = [1, 2, 3].map(|job| finished(&dir, job, None));
    let kept_after = |days| {
        age_and_prune(&dir, &Retention::default(), day * days).unwrap();
        files.each_ref().map(|it| it.exists())
    };
    fs::write(dir.finished().join("2.0.1").join(KEEP), "").unwrap();
    set_date(1, SystemTime::now() - day * 365);
    set_date(2, SystemTime::now() + day * 365);
    fs::write(dir.root().join("ages.json"), "{\"1.0.1\":").unwrap();
    assert_eq!([kept_after(30), kept_after(7)], [[true; 3]; 2]);
    // Another attempt has taken the name.
    set_date(3, SystemTime::now() + day);
    assert_eq!(kept_after(1), [false, false, true]);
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

#[test]
fn only_a_lack_of_space_deletes_anything() {
    let (_root, dir) = data_dir();
    let file = finished(&dir, 1, None);
    let fail = |kind: io::ErrorKind| {
        assert_eq!(retry(&dir, || Err::<(), _>(kind.into())).unwrap_err().kind(), kind);
    };
    fail(io::ErrorKind::ReadOnlyFilesystem);
    assert!(file.exists());
    // Other tests may free space on this file system just then, so that nothing needs to go.
    (0..100).take_while(|_| file.exists()).for_each(|_| fail(io::ErrorKind::StorageFull));
    assert!(!file.exists());
}
