//! Takes snapshots of two directories, as the nodes of a gang would, and restores them.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use super::super::{
    busy::Writer,
    location::Setup,
    manifest::Gang,
    restore::restore,
    scan::Scanner,
    verdict::{History, Verdict},
};
use super::{rounds::Proposal, snapshot::Trees, tally::Tally, *};
use crate::agent::staging::plan::Plan;
use crate::data::attempt_dir::DataDir;
use drigs_client::api::blob::{ChunkStore, MemoryStore, NodeRoot};
use drigs_client::blob::{self, Progress, Sink};
use drigs_core::model::{AttemptId, Bytes, TreeRef};

struct Task {
    store: Arc<dyn ChunkStore>,
    top: tempfile::TempDir,
    attempt: AttemptId,
    nodes: Vec<(Scanner, Observer)>,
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

    /// Starts the next attempt on new machines. Returns the notices of the restore.
    async fn restart(&mut self, nodes: u32) -> Vec<String> {
        (self.attempt.number, self.nodes) = (self.attempt.number + 1, Vec::new());
        let mut notices = Vec::new();
        for node in 0..nodes {
            let dir = DataDir::at(self.top.path().join(node.to_string())).attempt(self.attempt);
            let path = dir.path().join("checkpoints");
            fs::create_dir_all(&path).unwrap();
            let mut roots = self.snapshot.clone();
            roots.sort_by_key(|it| it.node != node);
            let trees =
                Vec::from_iter(roots.iter().map(|it| TreeRef { root: it.root, size: Bytes(0) }));
            let plan = Plan { checkpoint_dir: Some(path.clone()), node, nodes, ..Plan::default() };
            let enter = Arc::new(move || blob::open_dir(&path));
            notices =
                restore(&self.store, &trees, enter, true, &mut Setup::default()).await.unwrap();
            let ownership = Ownership::read(&self.store, &trees, &plan).await.unwrap();
            ownership.list_given(&plan, &|it| blob::open_dir(it).ok()).write(dir.path()).unwrap();
            let observer = Observer::start(&dir, &plan);
            self.nodes.push((
                Scanner { plan, given: Some(observer.given.clone()), ..Scanner::default() },
                observer,
            ));
        }
        notices
    }

    fn dir(&self, node: usize) -> &Path {
        self.nodes[node].0.plan.checkpoint_dir.as_ref().unwrap()
    }

    fn write(&self, node: usize, path: &str, text: &str) {
        let path = self.dir(node).join(path);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
    }

    async fn store(&mut self, verdict: Verdict) {
        let (mut statuses, mut roots) = (Vec::new(), Vec::new());
        for (scanner, observer) in &mut self.nodes {
            let mut chosen = scanner.scan(Writer::Succeeded, None).unwrap().unwrap();
            let look = observer.look(scanner, &mut Tally::default(), Some(&chosen));
            let mut part = scanner.capture(&mut chosen, Arc::default(), None).unwrap();
            part.manifest.gang = Some(Box::new(Gang { changes: look.changes, ..Gang::default() }));
            let fill = move |sink: &mut dyn Sink| part.send(&[], sink);
            roots.push(Some(
                blob::upload(&self.store, &Progress::default(), fill).await.unwrap().0.root,
            ));
            statuses.push(look.status);
        }
        let (proposal, history) =
            (Proposal { verdict, statuses, roots, replaces: 0 }, History::default());
        let previous = Trees::read(&self.store, &self.snapshot).await.unwrap();
        let next = previous.next(&self.store, self.attempt, (&proposal, &history)).await.unwrap();
        self.snapshot = next.unwrap().0.write(&self.store).await.unwrap();
    }

    /// Describes the files of a node as `PATH:CONTENTS`.
    fn files(&self, node: usize) -> String {
        let (mut pending, mut found) = (vec![self.dir(node).to_owned()], BTreeSet::new());
        while let Some(path) = pending.pop() {
            let name = path.strip_prefix(self.dir(node)).unwrap().display().to_string();
            match fs::read_to_string(&path) {
                Ok(text) => _ = found.insert(format!("{name}:{text}")),
                Err(_) => pending.extend(fs::read_dir(path).unwrap().map(|it| it.unwrap().path())),
            }
        }
        Vec::from_iter(found).join(" ")
    }
}

/// verl-project/verl#2265, PrimeIntellect-ai/prime-rl#827.
#[tokio::test]
async fn restored_copies_never_replace_newer_shards_whatever_the_number_of_nodes() {
    let mut task = Task::new().await;
    for (text, next, expected) in
        [("1", 2, "a:1 b:1"), ("2", 3, "a:2 b:2"), ("3", 2, "a:3 b:3 c:3"), ("4", 2, "a:4 b:4 c:3")]
    {
        (0..task.nodes.len()).for_each(|node| task.write(node, ["a", "b", "c"][node], text));
        task.store(Verdict::Whole).await;
        task.restart(next).await;
        assert_eq!([0, 1].map(|it| task.files(it)), [expected; 2]);
    }
    fs::remove_file(task.dir(1).join("c")).unwrap();
    (0..2).for_each(|node| task.write(node, "both", &node.to_string()));
    task.store(Verdict::Whole).await;
    task.restart(2).await;
    assert_eq!([0, 1].map(|it| task.files(it)), ["a:4 b:4 both:0", "a:4 b:4 both:1"]);
}

#[tokio::test]
async fn one_nodes_renaming_and_deleting_applies_to_the_files_of_both() {
    let mut task = Task::new().await;
    for step in ["1", "2", "3"] {
        (0..2).for_each(|node| task.write(node, ["tmp/a", "tmp/b"][node], step));
        fs::rename(task.dir(0).join("tmp"), task.dir(0).join(format!("s-{step}"))).unwrap();
        task.store(Verdict::Whole).await;
        // File times come from a coarse clock.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
    fs::remove_dir_all(task.dir(0).join("s-1")).unwrap();
    task.store(Verdict::Whole).await;
    task.restart(2).await;
    assert_eq!(task.files(0), "s-2/a:2 s-2/b:2 s-3/a:3 s-3/b:3");
}

#[tokio::test]
async fn a_save_that_one_node_renames_before_the_next_stays_whole_also_after_a_restart() {
    let mut task = Task::new().await;
    for step in 1..=6 {
        let (last, old) = (task.dir(0).join("last"), task.dir(0).join("old"));
        let _ = fs::remove_dir_all(&old);
        let _ = fs::rename(last, old);
        (0..2).for_each(|node| task.write(node, ["last/a", "last/b"][node], &step.to_string()));
        task.store(Verdict::Whole).await;
        if step >= 4 {
            assert_eq!(task.restart(2).await, [""; 0]);
            let before = step - 1;
            assert_eq!(
                task.files(0),
                format!("last/a:{step} last/b:{step} old/a:{before} old/b:{before}")
            );
        }
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
}

#[tokio::test]
async fn an_unfinished_save_is_kept_but_not_restored() {
    let mut task = Task::new().await;
    (0..2).for_each(|node| task.write(node, ["s-1/a", "s-1/b"][node], "1"));
    task.write(0, "s-2/a", "2");
    task.write(0, "latest", "s-2");
    task.store(Verdict::WholeUpTo([(tally::series_id(Path::new("s-1")), 1)].into())).await;
    task.write(0, "s-1/a", "3");
    task.store(Verdict::Partial { nodes: [1].into(), is_overdue: false }).await;
    let notices = task.restart(2).await;
    assert_eq!(task.files(1), "latest:s-1 s-1/a:1 s-1/b:1");
    assert!(
        notices[0]
            .contains("node 1 had not finished it; `drigs cp --checkpoint 1.0:.drigs-other DIR`"),
        "{notices:?}"
    );
    let tree = blob::Tree::open(&task.store, task.snapshot[0].root).await.unwrap();
    assert!(tree.select(Path::new(".drigs-other/s-2/a")).await.unwrap().is_file);
}
