use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt as _};

use super::{
    super::{select::tests::Job, send::send},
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

async fn snapshot(store: &Store, job: &Job) -> TreeRef {
    let (dir, manifest) =
        (job.dir(), Manifest { location: location("/old"), ..Manifest::default() });
    let listing = Listing::read(&dir).unwrap();
    upload(store, move |sink| send(&dir, &listing, manifest, &StatCache::default(), sink).map(drop))
        .await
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
    job.write(OsStr::from_bytes(b"odd\xff"), "c")
        .set_permissions(Permissions::from_mode(0o700))
        .unwrap();
    job.dir().create_dir_all("step-10/empty").unwrap();
    let links = [
        ("last", "step-10"),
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
    let (dir, progress) = (job.dir(), Progress::default());
    let listing = Listing::read(&dir).unwrap();
    let fill = |known| {
        let (dir, listing) = (dir.try_clone().unwrap(), listing.clone());
        move |sink: &mut dyn Sink| send(&dir, &listing, Manifest::default(), &known, sink)
    };
    let (first, chunks) =
        blob::upload(&store, &progress, fill(StatCache::default())).await.unwrap();
    job.write("step-1.bin", "unread");
    let (second, _) = blob::upload(&store, &progress, fill(chunks)).await.unwrap();
    assert_eq!(second, first);
    let changed = blob::upload(&store, &progress, fill(StatCache::default())).await;
    assert!(matches!(changed, Err(blob::Error::Changed(_))));
}
