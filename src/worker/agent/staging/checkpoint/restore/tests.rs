use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt as _};

use super::{
    super::{
        busy::Writer,
        manifest,
        scan::Scanner,
        select::tests::Job,
        send::{Snapshot, find_held},
    },
    *,
};
use drigs_client::api::blob::MemoryStore;
use drigs_client::blob::{Progress, StatCache};
use drigs_core::model::Bytes;

type Store = Arc<dyn ChunkStore>;

fn memory_store() -> Store {
    Arc::new(MemoryStore::default())
}

fn location(path: &str) -> Option<Location> {
    Some(Location { path: path.into(), resolved: path.into() })
}

async fn upload(
    store: &Store,
    fill: impl FnOnce(&mut dyn Sink) -> blob::Result<()> + Send + 'static,
) -> TreeRef {
    let (summary, ()) = blob::upload(store, &Progress::default(), fill).await.unwrap();
    TreeRef { root: summary.root, size: Bytes(summary.size) }
}

fn capture(job: &Job, known: StatCache, spool: Option<fs::File>) -> Snapshot {
    let mut scanner = Scanner::default();
    (scanner.plan.checkpoint_dir, scanner.setup.location) =
        (Some(job.root.path().into()), location("/old"));
    let mut chosen = scanner.scan(Writer::Succeeded, None).unwrap().unwrap();
    scanner.capture(&mut chosen, Arc::new(known), spool).unwrap()
}

async fn snapshot(store: &Store, job: &Job) -> TreeRef {
    let captured = capture(job, StatCache::default(), None);
    upload(store, move |sink| captured.send(&[], sink).map(drop)).await
}

async fn restored(store: &Store, trees: &[TreeRef], path: &str) -> (Job, Vec<String>) {
    let job = Job::new();
    let root = job.root.path().to_owned();
    let mut setup = Setup { location: location(path), ..Setup::default() };
    let enter = Arc::new(move || blob::open_dir(&root));
    let notices = restore(store, trees, enter, true, &mut setup).await.unwrap();
    (job, notices)
}

/// Describes everything below `path`, independently of [`Listing`].
fn contents(root: &Path, path: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        let (name, metadata) = (path.strip_prefix(root).unwrap(), path.symlink_metadata().unwrap());
        if let Ok(target) = path.read_link() {
            found.push(format!("{name:?} -> {target:?}"));
            continue;
        }
        let (mode, at) = (metadata.permissions().mode(), metadata.modified().unwrap());
        found.push(format!("{name:?} {mode:o} {at:?} {:?}", fs::read(&path).ok()));
        if metadata.is_dir() {
            found.extend(contents(root, &path));
        }
    }
    found.sort();
    found
}

#[tokio::test]
async fn the_restored_directory_equals_the_original() {
    let (store, mut job) = (memory_store(), Job::new());
    job.save("step-9/.metadata step-9/loss.csv .hidden tmp/x wandb/run-1/run.wandb", "a");
    job.save("step-10/deep/model.bin train.log", "b");
    job.write("latest", "step-10\n");
    // These are the job's own, although DRIGS has files with such names.
    job.save(".drigs-checkpoint.json .drigs-output.json .drigs-results/results.json", "d");
    job.save(".drigs-artifacts/a .drigs-job .incomplete-notes", "e");
    job.write(OsStr::from_bytes(b"odd\xff"), "c")
        .set_permissions(Permissions::from_mode(0o700))
        .unwrap();
    job.dir().create_dir_all("step-10/empty").unwrap();
    let links = [
        ("last", "step-10"),
        (".drigs-other", "step-9"),
        (".drigs-results/link", "results.json"),
        ("step-10/up", "../.hidden"),
        ("best", "/old/step-9"),
        ("wandb/out", "/nowhere"),
    ];
    links.iter().for_each(|(path, to)| job.dir().symlink_contents(to, path).unwrap());
    let tree = [snapshot(&store, &job).await];

    let (copy, notices) = restored(&store, &tree, "/old").await;
    let all = |job: &Job| contents(job.root.path(), job.root.path());
    assert_eq!((all(&copy), notices), (all(&job), Vec::new()));

    let (moved, notices) = restored(&store, &tree, "/new").await;
    assert_eq!(moved.dir().read_link_contents("best").unwrap(), Path::new("/new/step-9"));
    assert!(notices[0].starts_with("the checkpoint directory was /old and is /new"), "{notices:?}");
}

/// Release 36a32717 stored the manifest first, and neither `latest` nor links as files.
#[tokio::test]
async fn a_released_snapshot_is_restored() {
    let manifest = r#"{"entries":[["step-7",{"secs_since_epoch":5,"nanos_since_epoch":6}]],"latest":"step-7","latest_has_newline":true,"links":{"last":"step-7"}}"#;
    let store = memory_store();
    let fill = move |sink: &mut dyn Sink| {
        [(manifest::FILE, manifest), ("step-7/model", "seven")].into_iter().try_for_each(
            |(path, text)| {
                let kind = Kind::File { size: text.len() as u64, executable: false };
                sink.add(&Entry { path: path.into(), kind }, &mut text.as_bytes())
            },
        )
    };
    let tree = upload(&store, fill).await;
    let (job, _) = restored(&store, &[tree], "/new").await;
    assert_eq!(job.dir().read_to_string("last/model").unwrap(), "seven");
    assert_eq!(job.dir().read_to_string("latest").unwrap(), "step-7\n");
    assert_eq!(job.dir().entries().unwrap().count(), 3);
}

#[tokio::test]
async fn a_gang_resumes_from_the_newest_common_step() {
    let (store, mut first, mut second) = (memory_store(), Job::new(), Job::new());
    first.save("step-1/a step-2/a step-3/a events.out.tfevents.9", "x");
    first.write("latest", "step-3");
    first.dir().symlink_contents("/old/step-3", "last").unwrap();
    second.save("step-1/b step-2/b", "x");
    let trees = [snapshot(&store, &first).await, snapshot(&store, &second).await];
    let (job, _) = restored(&store, &trees, "/old").await;
    let dir = job.dir();
    assert!(["step-2/a", "step-2/b", "events.out.tfevents.9"].iter().all(|it| dir.exists(it)));
    assert!(!dir.exists("step-3"));
    assert_eq!(dir.read_to_string("latest").unwrap(), "step-2");
    assert_eq!(dir.read_link_contents("last").unwrap(), Path::new("/old/step-2"));
}

#[tokio::test]
async fn an_unchanged_file_is_not_read_again() {
    let (store, mut job) = (memory_store(), Job::new());
    job.write("step-1.bin", "one");
    job.write("step-2.bin", "two");
    // A stamp is trusted only once it is older than the resolution of file times.
    tokio::time::sleep(std::time::Duration::from_millis(2100)).await;
    let progress = Progress::default();
    let fill = |known| {
        let captured = capture(&job, known, None);
        move |sink: &mut dyn Sink| captured.send(&[], sink)
    };
    let (first, chunks) =
        blob::upload(&store, &progress, fill(StatCache::default())).await.unwrap();
    let (cached, uncached) = (fill(chunks), fill(StatCache::default()));
    job.write("step-1.bin", "unread");
    assert_eq!(blob::upload(&store, &progress, cached).await.unwrap().0, first);
    assert!(matches!(
        blob::upload(&store, &progress, uncached).await,
        Err(blob::Error::Changed(_))
    ));
}

/// neptune-ai/neptune-client#1888, ctberthiaume/gdcp#6.
#[tokio::test]
async fn a_begun_snapshot_survives_deletion_and_with_a_spool_rewriting() {
    for spool in [None, tempfile::tempfile().ok()] {
        let (store, mut job, has_spool) = (memory_store(), Job::new(), spool.is_some());
        job.save("step-1/a step-1/b last.ckpt", "old");
        let (before, captured) = (
            contents(job.root.path(), job.root.path()),
            capture(&job, StatCache::default(), spool),
        );
        job.dir().remove_dir_all("step-1").unwrap();
        if has_spool {
            job.write("last.ckpt", "new");
        }
        let tree = upload(&store, move |sink| captured.send(&[], sink).map(drop)).await;
        let (copy, _) = restored(&store, &[tree], "/old").await;
        assert_eq!(contents(copy.root.path(), copy.root.path()), before);
    }
}

#[tokio::test]
async fn held_files_keep_their_contents_and_times() {
    let (store, mut job) = (memory_store(), Job::new());
    for (path, lines) in [("a", 3), ("b/empty", 0), ("b/large", 300_000), ("c", 5), ("d", 7)] {
        job.write(path, &String::from_iter((0..lines).map(|it: u32| it.to_string())));
    }
    let before = contents(job.root.path(), job.root.path());
    let first = Tree::open(&store, snapshot(&store, &job).await.root).await.unwrap();
    job.dir().remove_dir_all("b").and_then(|()| job.dir().remove_file("c")).unwrap();
    let mut captured = capture(&job, StatCache::default(), None);
    let held =
        find_held(&first, &["b", "c", "new"].map(PathBuf::from).into(), &mut captured.manifest)
            .await
            .unwrap();
    let tree = upload(&store, move |sink| captured.send(&held, sink).map(drop)).await;
    let (copy, _) = restored(&store, &[tree], "/old").await;
    assert!(contents(copy.root.path(), copy.root.path()) == before);
}
