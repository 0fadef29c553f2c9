//! Uploads that read only the files that have changed.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::support::{Item, add_all, damaged, file, link, noise};
use crate::api::blob::MemoryStore;
use crate::blob::{Progress, Stamp, Stamped, StatCache, Summary, tree::Store, upload};

#[derive(Clone, Default)]
struct Project {
    items: Vec<Item>,
    stamps: Vec<Stamp>,
    cache: StatCache,
}

impl Project {
    /// Returns 600 small files, a link, and a large file at the end.
    fn new() -> Project {
        let data = noise(12_000_000);
        let small = data[..6_000_000].chunks(10_000).enumerate();
        let mut items: Vec<Item> = small.map(|(n, data)| file(format!("src/{n}"), data)).collect();
        items.extend([link("latest", "model"), file("model", &data[6_000_000..])]);
        let stamps = (0..items.len() as u64).map(|inode| Stamp { inode, ..Stamp::EMPTY }).collect();
        Project { items, stamps, cache: StatCache::default() }
    }

    /// Returns the tree and the indices of the files that were read.
    async fn upload(&mut self, store: &Store) -> (Summary, Vec<usize>) {
        let stamped = |((entry, _), stamp): (&Item, &Stamp)| Stamped {
            entry: entry.clone(),
            stamp: Some(*stamp),
        };
        let files: Vec<Stamped> = self.items.iter().zip(&self.stamps).map(stamped).collect();
        let (usable, items) = (self.cache.usable(&files, store).await.unwrap(), self.items.clone());
        let progress = Progress::default();
        let uploading = upload(store, &progress, move |sink| {
            let mut read = Vec::new();
            let cache = usable.add_files(&files, sink, &mut |index, sink| {
                read.push(index);
                add_all(&items[index..=index], sink)
            })?;
            Ok((cache, read))
        });
        let (summary, (cache, read)) = uploading.await.unwrap();
        self.cache = StatCache::decode(&cache.encode()).unwrap();
        (summary, read)
    }

    async fn uncached(&self) -> Summary {
        Project { cache: StatCache::default(), ..self.clone() }.upload(&new_store()).await.0
    }
}

fn new_store() -> Store {
    Arc::new(MemoryStore::default())
}

#[tokio::test]
async fn only_the_runs_with_changes_are_read_and_the_tree_is_the_same() {
    let (mut project, store) = (Project::new(), new_store());
    let (first, read) = project.upload(&store).await;
    assert_eq!(read.len(), 602);
    assert_eq!(project.upload(&store).await, (first, Vec::new()));

    let changes: [fn(&mut Stamp); 4] = [
        // A restored modification time: https://github.com/borgbackup/borg/issues/911
        |it| it.changed += Duration::from_nanos(1),
        |it| it.modified += Duration::from_nanos(1),
        |it| it.inode += 1000,
        |it| it.device += 1,
    ];
    for change in changes {
        project.items[599].1[0] = project.items[599].1[0].wrapping_add(1);
        change(&mut project.stamps[599]);
        let (summary, read) = project.upload(&store).await;
        assert!(read.contains(&599) && !read.contains(&0) && !read.contains(&601), "{read:?}");
        assert_eq!(summary, project.uncached().await);
    }
    project.items.remove(3);
    project.stamps.remove(3);
    assert_eq!(project.upload(&store).await.0, project.uncached().await);
}

/// https://github.com/borgbackup/borg/issues/3536
#[tokio::test]
async fn a_recent_or_future_change_is_not_trusted() {
    let later = SystemTime::now() + Duration::from_secs(3600);
    for (modified, changed) in [(later, UNIX_EPOCH), (UNIX_EPOCH, later)] {
        let (mut project, store) = (Project::new(), new_store());
        project.stamps[601] = Stamp { modified, changed, ..Stamp::EMPTY };
        project.upload(&store).await;
        assert_eq!(project.upload(&store).await.1, [601]);
    }
}

/// https://github.com/restic/restic/issues/3263
#[tokio::test]
async fn files_whose_chunks_the_store_has_lost_are_read_again() {
    let (mut project, memory) = (Project::new(), Arc::new(MemoryStore::default()));
    let store: Store = memory.clone();
    let (first, _) = project.upload(&store).await;
    let before = memory.chunks.lock().unwrap().clone();
    let end = &project.items[601].1[5_999_990..];
    memory.chunks.lock().unwrap().retain(|_, chunk| !chunk.ends_with(end));
    assert_eq!(project.upload(&store).await, (first, vec![601]));
    assert!(*memory.chunks.lock().unwrap() == before);
    assert_eq!(project.upload(&new_store()).await.1.len(), 602);
}

/// https://github.com/borgbackup/borg/issues/1675
#[tokio::test]
async fn a_damaged_cache_is_refused() {
    let items = vec![file("a", "text")];
    let mut project = Project { items, stamps: vec![Stamp::EMPTY], ..Project::default() };
    project.upload(&new_store()).await;
    assert_eq!(project.cache.size(), 4);
    assert!(damaged(&project.cache.encode()).all(|bytes| StatCache::decode(&bytes).is_none()));
}
