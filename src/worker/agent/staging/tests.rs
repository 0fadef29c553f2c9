//! Captures real directories into a store in memory, restores them, and tries the rules for when on them.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    io::Write as _,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use rand::prelude::*;

use super::capture::{budget, copies::Capture, look::Look};
use super::gang::changes::{Micros, SECOND};
use super::gang::combine::{Gang, Part, combine};
use super::gang::{given::Given, journal::Writes, observer::Observer};
use super::restore::write::{Target, restore};
use super::saves::level::{Level, Status, judge};
use super::saves::signs::{End, Signs};
use super::saves::watch::Watch;
use super::{cache::Cache, plan::Plan, user::WorkingDir};
use crate::data::attempt_dir::AttemptDir;
use crate::data::checkpoint_dir::listing::{Listing, list};
use drigs_client::api::blob::{ChunkStore, MemoryStore, NodeRoot};
use drigs_client::blob::{self, About, Layer, Progress, Sink, writers::Access};
use drigs_core::model::{AttemptId, BlobHash};

type Store = Arc<dyn ChunkStore>;

fn look_at(dir: &Path) -> Look {
    let (mut look, top) = (Look::new(), WorkingDir::open(dir, Vec::new()).unwrap());
    let mut listing = list(&top.dir, &[PathBuf::new()]).unwrap();
    listing.remove(Path::new(""));
    look.add(None, top, listing);
    look
}

fn write(dir: &Path, path: &str, contents: impl AsRef<[u8]>) {
    fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
    fs::write(dir.join(path), contents).unwrap();
}

async fn upload(store: &Store, capture: Capture, look: Look, about: About) -> BlobHash {
    let fill = move |sink: &mut dyn Sink| capture.send(&look, about, &|_| {}, sink);
    blob::upload(store, &Progress::default(), fill).await.unwrap().0.root
}

fn target(dir: &Path) -> Target {
    let dir = dir.to_owned();
    Target {
        originals: None,
        enter: Arc::new(move || blob::open_dir(&dir)),
        is_own: true,
        shortfall: Arc::default(),
    }
}

/// Describes each path by all that a restore must keep.
fn state(dir: &Path) -> BTreeMap<PathBuf, String> {
    let describe = |path: &Path| {
        let (it, target) = (path.symlink_metadata().unwrap(), path.read_link().ok());
        let contents = it.is_file().then(|| {
            (blake3::hash(&fs::read(path).unwrap()), it.nlink(), it.blocks() * 1024 < it.len())
        });
        format!("{:o} {:?} {target:?} {contents:?}", it.mode(), it.modified().unwrap())
    };
    look_at(dir).listing.into_keys().map(|path| (path.clone(), describe(&dir.join(path)))).collect()
}

fn change(dir: &Path, rng: &mut StdRng) {
    let mut pick = || {
        dir.join(["a", "b", "d", "d/a", "d/e", "d/e/a", ".drigs-output.json"].choose(rng).unwrap())
    };
    let (path, other) = (pick(), pick());
    let is_file = path.symlink_metadata().is_ok_and(|it| it.is_file());
    if path.ancestors().chain(other.ancestors()).any(Path::is_symlink) {
        return drop(fs::remove_file(path));
    }
    // Many of these fail, because something is in the way.
    let _ = match rng.random_range(0..10) {
        0 | 1 => fs::write(path, vec![rng.random(); rng.random_range(0..9000)]),
        2 => fs::create_dir_all(path),
        3 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(path)),
        4 => fs::rename(path, other),
        5 => symlink([&other, Path::new("../missing"), Path::new("b")].choose(rng).unwrap(), path),
        6 if is_file => fs::hard_link(path, other),
        7 if is_file => {
            fs::set_permissions(path, Permissions::from_mode(0o600 | rng.random_range(0..0o200)))
        }
        8 => File::open(path).and_then(|it| {
            it.set_modified(UNIX_EPOCH + Duration::from_nanos(rng.random_range(0..1 << 60)))
        }),
        _ => File::create(path).and_then(|it| {
            it.set_len(3 << 20)
                .and_then(|()| it.write_all_at(b"data", rng.random_range(0..3 << 20)))
        }),
    };
}

/// The promise: whatever the job does before the instant and after it, the restored directory is that of the instant.
#[tokio::test]
async fn a_restored_layer_is_the_directory_of_its_instant() {
    for seed in 0..100 {
        let ([from, to, spool], mut rng) =
            ([(); 3].map(|()| tempfile::tempdir().unwrap()), StdRng::seed_from_u64(seed));
        let (store, mut capture): (Store, _) =
            (Arc::new(MemoryStore::default()), Capture::with_spool(spool.path()));
        let mut work = |count| (0..count).for_each(|_| change(from.path(), &mut rng));
        work(20);
        std::thread::sleep(Duration::from_millis(seed % 2 * 25));
        let early = look_at(from.path());
        work(1);
        capture.update(&early, false).unwrap();
        work(4);
        let (look, expected) = (look_at(from.path()), state(from.path()));
        capture.update(&look, true).unwrap();
        work(10);
        let root = upload(&store, capture, look, About::default()).await;
        let again = Layer::read(&store, root).await.unwrap().store(&store).await.unwrap();
        let layer = Layer::read(&store, [root, again][seed as usize / 2 % 2]).await.unwrap();
        restore(layer, &target(to.path()), None).await.unwrap();
        assert_eq!(state(to.path()), expected, "seed {seed}");
    }
}

#[tokio::test]
async fn a_large_log_is_stored_as_it_was_and_a_file_without_a_copy_must_not_change() {
    let ([from, to], store): (_, Store) =
        ([(); 2].map(|()| tempfile::tempdir().unwrap()), Arc::new(MemoryStore::default()));
    write(from.path(), "log", vec![1; 2 << 20]);
    let (mut look, expected, mut capture) =
        (look_at(from.path()), state(from.path()), Capture::with_spool(to.path()));
    look.writers.insert(look.listing[Path::new("log")].inode, Access::Appended);
    capture.update(&look, true).unwrap();
    File::options().append(true).open(from.path().join("log")).unwrap().write_all(b"more").unwrap();
    capture.copy_appended();
    write(from.path(), "log", "rotated");
    let root = upload(&store, capture, look, About::default()).await;
    restore(Layer::read(&store, root).await.unwrap(), &target(to.path()), None).await.unwrap();
    assert_eq!(state(to.path()), expected);

    let look = look_at(from.path());
    write(from.path(), "log", "rewritten");
    let fill =
        move |sink: &mut dyn Sink| Capture::default().send(&look, About::default(), &|_| {}, sink);
    assert!(matches!(
        blob::upload(&store, &Progress::default(), fill).await,
        Err(blob::Error::Changed(_))
    ));
}

/// The file system is declared to have reflinks but usually declines each one, as reported for ZFS (treeverse/dvc#10743,
/// openzfs/zfs#15172 and #16837, folbricht/desync#353). A partial copy was taken for a whole one in openzfs/zfs#15728.
#[tokio::test]
async fn an_unchanged_large_file_comes_from_its_owners_cache() {
    let [from, root] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let save = |name: &str, seed: &str| {
        let mut bytes = vec![0; 5 << 20];
        blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut bytes);
        write(from.path(), name, bytes);
    };
    // Returns how many files came from the cache.
    let run = async |cache: &Arc<Cache>, owner: &str| {
        let (store, to): (Store, _) =
            (Arc::new(MemoryStore::default()), tempfile::tempdir().unwrap());
        let root = upload(&store, Capture::default(), look_at(from.path()), About::default()).await;
        let (layer, cache) = (Layer::read(&store, root).await.unwrap(), Some((cache, owner)));
        let cached = super::restore::large_files::LargeFiles::take(cache, &mut layer.clone())
            .await
            .unwrap()
            .0
            .cached
            .len();
        restore(layer, &target(to.path()), cache).await.unwrap();
        assert_eq!(state(to.path()), state(from.path()));
        // The job overwrites its copy in place.
        File::options().write(true).open(to.path().join("a")).unwrap().write_all(b"job").unwrap();
        cached
    };
    let new_cache = |name: &str, limit: u64, has_reflinks: bool| {
        fs::create_dir(root.path().join(name)).unwrap();
        let cache = Cache::new(&root.path().join(name), limit);
        cache.has_reflinks.set(has_reflinks).unwrap();
        cache
    };
    ["a", "c", "e"].into_iter().for_each(|it| save(it, it));
    write(from.path(), "b", "small");
    let cache = new_cache("large", 128 << 20, true);
    assert_eq!(
        [run(&cache, "ann").await, run(&cache, "ann").await, run(&cache, "bob").await],
        [0, 3, 0]
    );
    save("c", "edited");
    assert_eq!(run(&cache, "ann").await, 2);
    for (path, _) in
        look_at(&root.path().join("large/cache")).listing.iter().filter(|it| it.1.is_file())
    {
        File::options()
            .write(true)
            .open(root.path().join("large/cache").join(path))
            .unwrap()
            .set_len(4096)
            .unwrap();
    }
    assert_eq!([run(&cache, "ann").await, run(&cache, "ann").await], [0, 3]);
    for (name, limit, has_reflinks, most) in
        [("two", 12 << 20, true, 2), ("none", 1 << 20, true, 0), ("plain", 128 << 20, false, 0)]
    {
        let cache = new_cache(name, limit, has_reflinks);
        run(&cache, "ann").await;
        assert!(run(&cache, "ann").await <= most, "{name}");
    }
}

/// The smallest file that counts as a complete ZIP archive, as from `torch.save`.
const ZIP: &str = "PK\x03\x04PK\x05\x06\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// A job on a virtual clock, whose files are scanned every two seconds.
struct Job {
    root: tempfile::TempDir,
    watch: Watch,
    now: Micros,
    times: BTreeMap<PathBuf, Micros>,
    open: Vec<&'static str>,
}

impl Job {
    fn new() -> Job {
        Job {
            root: tempfile::tempdir().unwrap(),
            watch: Watch::new(1000 * SECOND),
            now: 1000 * SECOND,
            times: BTreeMap::new(),
            open: Vec::new(),
        }
    }

    fn save(&mut self, paths: &str, text: &str) {
        for path in paths.split(' ') {
            write(self.root.path(), path, text);
            self.now += 1000;
            File::open(self.root.path().join(path))
                .unwrap()
                .set_modified(UNIX_EPOCH + Duration::from_micros(self.now))
                .unwrap();
            self.times.insert(path.into(), self.now);
        }
    }

    fn delete(&mut self, path: &str) {
        fs::remove_file(self.root.path().join(path)).unwrap();
    }

    fn look(&self) -> Look {
        let mut look = Look { at: self.now as i64 * 1000, ..look_at(self.root.path()) };
        look.listing.retain(|_, it| it.is_file());
        look.listing.iter_mut().for_each(|(path, it)| it.changed = self.times[path] as i64 * 1000);
        look.writers
            .extend(self.open.iter().map(|it| (look.listing[Path::new(it)].inode, Access::Open)));
        look
    }

    /// Returns whether the next scan takes a snapshot.
    fn scan(&mut self) -> bool {
        self.now += 2 * SECOND;
        let look = self.look();
        self.watch.observe(&look, true);
        let is_taken = self.watch.is_dirty() && self.watch.awaited(&look, true).is_none();
        self.watch.stored_at = if is_taken { self.now } else { self.watch.stored_at };
        is_taken
    }

    /// Returns the seconds until the next snapshot, after which a minute passes.
    fn delay(&mut self) -> u64 {
        let scans = (1..400).find(|_| self.scan()).unwrap();
        (0..30).for_each(|_| assert!(!self.scan()));
        scans * 2
    }

    fn cut_short(&self, end: fn(Micros) -> End) -> bool {
        let (mut watch, look) = (self.watch.clone(), self.look());
        watch.observe(&look, false);
        Signs { watch: &watch, look: &look, is_first_node: true }.cut_short(end(self.now)).is_some()
    }
}

#[test]
fn the_files_of_one_save_are_learned_whatever_their_names_and_pauses() {
    for (first, second, pause) in [
        ("model.pt", "optimizer.pt", 3),
        ("a", "b", 50),
        ("s-#/x", "s-#/y", 3),
        ("last.ckpt", "state-#", 10),
    ] {
        let mut job = Job::new();
        job.save("config", "x");
        job.delay();
        for step in 1..=4 {
            job.save(&first.replace('#', &step.to_string()), "x");
            assert_eq!(
                (0..pause).filter(|_| job.scan()).count(),
                usize::from(step == 1),
                "{first} {step}"
            );
            job.save(&second.replace('#', &step.to_string()), "x");
            assert_eq!(job.delay(), 2, "{first} {step}");
        }
    }
}

/// mosaicml/composer#3376, hschauhan/gosync#23.
#[test]
fn every_wait_is_bounded() {
    for (first, second, text, seconds) in [
        ("last.pt best.pt", "last.pt", "x", 6),
        ("s-1/model.bin s-1/optim.bin", "s-2/model.bin", "x", 6),
        ("optimizer.bin random_states_0.pkl", "optimizer.bin", "x", 62),
        ("step1 latest", "step2", "x", 62),
        ("a", "broken.safetensors", "x", 62),
        ("a", "torn.pt", &ZIP[..8], 62),
    ] {
        let mut job = Job::new();
        job.save(first, "step1");
        assert_eq!(job.delay(), 2, "{first}");
        job.save(second, text);
        assert_eq!(job.delay(), seconds, "{second}");
    }
}

#[test]
fn a_trainers_checkpoint_is_cut_short_without_its_last_file_however_long_ago_it_began() {
    for (files, is_cut) in [
        ("checkpoint-2/config.json", true),
        ("checkpoint-9/trainer_state.json checkpoint-10/model.bin", true),
        ("checkpoint-9/trainer_state.json checkpoint-10/trainer_state.json", false),
        // The older one is being deleted.
        ("checkpoint-9/model.bin checkpoint-10/trainer_state.json", false),
        ("checkpoint-9/trainer_state.json checkpoint-best/model.bin", false),
        ("a/checkpoint-9/trainer_state.json b/checkpoint-10/model.bin", false),
        ("checkpoint-9/model.bin checkpoint-10/model.bin", false),
    ] {
        let root = tempfile::tempdir().unwrap();
        files.split(' ').for_each(|it| write(root.path(), it, "{}"));
        let signs =
            Signs { watch: &Watch::default(), look: &look_at(root.path()), is_first_node: true };
        assert_eq!(signs.cut_short(End::Killed(0)).is_some(), is_cut, "{files}");
    }
}

/// The nodes of a gang need a moment at which none waits.
#[test]
fn a_program_that_rewrites_its_files_in_turn_stops_delaying_the_snapshot() {
    let mut job = Job::new();
    let waits = Vec::from_iter((0..100).map(|scan| {
        job.save(&format!("out/{}.json", scan % 5), "x");
        job.now += if scan % 7 == 0 { 2 * SECOND } else { 1_900_000 };
        let look = job.look();
        job.watch.observe(&look, true);
        job.watch.awaited(&look, true).is_some()
    }));
    assert!(waits[..60].iter().filter(|it| **it).count() > 40, "{waits:?}");
    assert!(!waits[70..].contains(&true), "{waits:?}");
}

#[test]
fn logs_status_files_and_open_databases_delay_nothing() {
    let mut job = Job::new();
    job.open.push("study.db");
    for scan in 0..20 {
        job.now += 2 * SECOND - 5000;
        job.save(&format!("status train.log study.db out/{scan}.txt"), "x");
        job.now -= 2 * SECOND;
        assert_eq!(job.scan(), scan >= 3, "{scan}");
    }
    job.save("model.pt", "half");
    job.open.push("model.pt");
    assert!((0..30).all(|_| !job.scan()));
}

#[test]
fn a_deletion_is_a_change_but_that_of_the_only_checkpoint_waits_for_the_next() {
    let mut job = Job::new();
    job.save("run.lock step-1", "x");
    job.delay();
    job.save("step-2", "x");
    job.delay();
    for (path, seconds) in [("run.lock", 2), ("step-1", 2), ("step-2", 62)] {
        job.delete(path);
        assert_eq!(
            [End::Killed, End::Failed].map(|it| job.cut_short(it)),
            [seconds > 2, false],
            "{path}"
        );
        assert_eq!(job.delay(), seconds, "{path}");
    }
}

#[test]
fn a_small_save_that_was_renamed_and_an_archive_that_stays_open_are_not_cut_short() {
    let mut job = Job::new();
    job.save("state.pt", "a long save");
    job.delay();
    job.save("state.pt", "short");
    assert!(job.cut_short(End::Killed));
    job.times.insert("state.pt".into(), job.now + 1);
    assert!(!job.cut_short(End::Killed));

    job.delay();
    job.save("export.zip", &ZIP[..8]);
    job.open.push("export.zip");
    assert_eq!(job.delay(), 8);
    job.save("export.zip", &ZIP[..9]);
    job.open.clear();
    assert!(!job.cut_short(End::Failed));
}

#[test]
fn only_a_save_that_was_cut_short_keeps_the_last_state_from_being_stored() {
    let ends: [fn(Micros) -> End; 4] =
        [|_| End::Stopped, End::Failed, End::Killed, |_| End::Rebooted];
    for (paths, text, expected) in [
        ("model.pt optim.pt", "whole", [false; 4]),
        ("model.pt optim.pt", ZIP, [false; 4]),
        ("model.pt optim.pt", &ZIP[..8], [true; 4]),
        ("model.pt optim.pt", "ha", [false, false, true, true]),
        ("model.pt", "whole", [false, true, true, true]),
        ("tmp-model.pt", "ha", [false; 4]),
        ("train.log", "", [false; 4]),
        ("count", "", [false, false, true, true]),
        ("new", "", [false, false, false, true]),
    ] {
        let mut job = Job::new();
        job.save("count", "1");
        job.delay();
        job.save("model.pt optim.pt best.pt", "first");
        job.delay();
        job.save(paths, text);
        assert_eq!(ends.map(|it| job.cut_short(it)), expected, "{paths} {text:?}");
        assert!(!job.cut_short(|_| End::Succeeded));
    }
}

#[test]
fn a_node_that_is_one_save_behind_is_late_and_one_that_is_further_has_stopped_saving() {
    let status = |name: &str, count: u32, waited: u64| {
        let mut job = Job::new();
        job.save(name, "x");
        job.scan();
        let shapes =
            job.watch.shapes(&|_| (Writes { count, is_undercounted: false }, count.into()));
        Status { at: job.now + waited * SECOND, shapes, ..Status::default() }
    };
    for (other, count, waited, expected) in [
        ("tmp/shard1.pt", 3, 0, Level::Even),
        ("shard1.pt", 2, 50, Level::Late(1)),
        ("critic.pt", 2, 0, Level::Late(1)),
        ("shard1.pt", 2, 60, Level::Uneven),
        ("shard1.pt", 1, 0, Level::Uneven),
        ("rank1.log", 2, 0, Level::Even),
    ] {
        assert_eq!(
            judge(&[status("shard0.pt", 3, 0), status(other, count, waited)], true),
            expected,
            "{other} {count}"
        );
    }
}

#[test]
fn the_budget_drops_the_oldest_checkpoints_but_never_the_best_the_newest_or_other_files() {
    let excess = |job: &Job, budget| {
        let all = budget::excess(&look_at(job.root.path()), Path::new("out"), budget, 1);
        Vec::from_iter(all.iter().map(|it| it.to_str().unwrap())).join(" ")
    };
    let mut job = Job::new();
    for step in [1, 10, 20, 30, 40] {
        job.now += 60 * SECOND;
        job.save(&format!("out/c-{step}/state.json result-{step}"), r#""/out/c-10""#);
    }
    symlink("c-30", job.root.path().join("out/best")).unwrap();
    assert_eq!([55, 54, 0].map(|it| excess(&job, it)), ["", "out/c-1", "out/c-1 out/c-20"]);

    let mut job = Job::new();
    job.save("out/model_1.bin out/model_2.bin out/rank0/state out/rank1/state", "x");
    assert_eq!(excess(&job, 0), "");
    job.now += 60 * SECOND;
    job.save("out/model_3.bin", "x");
    assert_eq!(excess(&job, 0), "out/model_1.bin out/model_2.bin");
}

/// A task on several nodes, each with a disk of its own.
struct Task {
    store: Store,
    top: tempfile::TempDir,
    attempt: AttemptId,
    nodes: Vec<(PathBuf, Observer)>,
    snapshot: Vec<NodeRoot>,
}

impl Task {
    async fn new() -> Task {
        let (store, top) = (Arc::new(MemoryStore::default()), tempfile::tempdir().unwrap());
        let mut task = Task {
            store,
            top,
            attempt: "1.0.0".parse().unwrap(),
            nodes: Vec::new(),
            snapshot: Vec::new(),
        };
        task.restart(2).await;
        task
    }

    /// Starts the next attempt on new machines.
    async fn restart(&mut self, nodes: u32) {
        (self.attempt.number, self.nodes) = (self.attempt.number + 1, Vec::new());
        for node in 0..nodes {
            let dir = AttemptDir::at(self.top.path().join(format!("{}-{node}", self.attempt)));
            let (path, mut layers) = (dir.files(), Vec::new());
            fs::create_dir_all(&path).unwrap();
            for it in &self.snapshot {
                layers.push(Layer::read(&self.store, it.root).await.unwrap());
            }
            layers.sort_by_key(|it| it.about.node != node);
            restore(Layer::merge(layers.clone()), &target(&path), None).await.unwrap();
            let plan = Plan { checkpoint_dir: Some(path.clone()), node, nodes, ..Plan::default() };
            Given::list(&plan, &layers, &|it| blob::open_dir(it).ok()).write(dir.path()).unwrap();
            self.nodes.push((path, Observer::start(&dir, &plan, None)));
        }
    }

    fn write_all(&self, paths: &[&str], text: &str) {
        self.nodes.iter().zip(paths).for_each(|(node, path)| write(&node.0, path, text));
    }

    async fn store(&mut self) {
        let mut parts = Vec::new();
        for (node, (path, observer)) in (0..).zip(&self.nodes) {
            let (mut observed, mut look) = (observer.read(), look_at(path));
            observed.deleted =
                observer.given.checkpoints.separate(&mut look.listing, Path::new("")).1;
            let gang =
                Gang { changes: observed.changes(&look.listing, 0), ..Gang::default() }.to_json();
            let about =
                About { node, gang, taken: Some((self.attempt, UNIX_EPOCH)), ..About::default() };
            parts.push(
                Part::read(&self.store, upload(&self.store, Capture::default(), look, about).await)
                    .await
                    .unwrap(),
            );
        }
        let earlier =
            Part::of_snapshot(&self.store, &self.snapshot, self.attempt, parts.len() as u32)
                .await
                .unwrap();
        assert_eq!(combine(&mut parts, &earlier), None);
        self.snapshot.clear();
        for (node, Part { mut layer, gang }) in (0..).zip(parts) {
            assert_eq!(layer.about.omissions, [""; 0]);
            layer.about.gang = gang.to_json();
            self.snapshot.push(NodeRoot { node, root: layer.store(&self.store).await.unwrap() });
        }
    }

    /// Describes the files of a node as `PATH:CONTENTS`.
    fn files(&self, node: usize) -> String {
        let (dir, listing): (_, Listing) =
            (&self.nodes[node].0, look_at(&self.nodes[node].0).listing);
        let describe = |path: &PathBuf| {
            Some(format!("{}:{}", path.display(), fs::read_to_string(dir.join(path)).ok()?))
        };
        Vec::from_iter(listing.keys().filter_map(describe)).join(" ")
    }
}

/// verl-project/verl#2265, PrimeIntellect-ai/prime-rl#827.
#[tokio::test]
async fn restored_copies_never_replace_newer_shards_whatever_the_number_of_nodes() {
    let mut task = Task::new().await;
    for (text, next, expected) in
        [("1", 2, "a:1 b:1"), ("2", 3, "a:2 b:2"), ("3", 2, "a:3 b:3 c:3"), ("4", 2, "a:4 b:4 c:3")]
    {
        // File times come from a coarse clock.
        tokio::time::sleep(Duration::from_millis(20)).await;
        task.write_all(&["a", "b", "c"], text);
        task.store().await;
        task.restart(next).await;
        assert_eq!([0, 1].map(|it| task.files(it)), [expected; 2]);
    }
    fs::remove_file(task.nodes[1].0.join("c")).unwrap();
    (0..2).for_each(|node| write(&task.nodes[node].0, "both", node.to_string()));
    task.store().await;
    task.restart(2).await;
    assert_eq!([0, 1].map(|it| task.files(it)), ["a:4 b:4 both:0", "a:4 b:4 both:1"]);
}

#[tokio::test]
async fn one_nodes_renaming_and_deleting_applies_to_the_files_of_both() {
    let mut task = Task::new().await;
    for step in ["1", "2", "3"] {
        task.write_all(&["tmp/a", "tmp/b"], step);
        fs::rename(task.nodes[0].0.join("tmp"), task.nodes[0].0.join(format!("s-{step}"))).unwrap();
        task.store().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    fs::remove_dir_all(task.nodes[0].0.join("s-1")).unwrap();
    task.store().await;
    task.restart(2).await;
    assert_eq!(task.files(0), "s-2/a:2 s-2/b:2 s-3/a:3 s-3/b:3");
}

#[tokio::test]
async fn a_save_that_one_node_renames_before_the_next_stays_whole_also_after_a_restart() {
    let mut task = Task::new().await;
    for step in 1..=6 {
        let (last, old) = (task.nodes[0].0.join("last"), task.nodes[0].0.join("old"));
        let _ = fs::remove_dir_all(&old);
        let _ = fs::rename(last, old);
        task.write_all(&["last/a", "last/b"], &step.to_string());
        task.store().await;
        if step >= 4 {
            task.restart(2).await;
            let before = step - 1;
            assert_eq!(
                task.files(0),
                format!("last/a:{step} last/b:{step} old/a:{before} old/b:{before}")
            );
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
