//! Reads the manifests with which the snapshots and output files of releases up to 0.7.0 end. Nothing writes those.

use std::{collections::BTreeMap, ffi::OsString, path::Path, time::SystemTime};

use serde::Deserialize;

use super::super::entry::{Attributes, Description, Entry, Kind, unix_nanos};
use super::super::snapshot::SNAPSHOT_MANIFEST;
use super::about::{About, Location, Origin};
use super::trailer;
use drigs_core::model::Collect as _;

type Pairs = Vec<(OsString, OsString)>;

/// `A` is the form of one entry's attributes, and `L` that of the links.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest<A: Default, L: Default> {
    attributes: A,
    output_attributes: A,
    links: L,
    other_links: Pairs,
    hard_links: Pairs,
    node: u32,
    writers: Vec<(OsString, u32)>,
    origin: Option<OldOrigin>,
    paths: Vec<String>,
    synced: Vec<OsString>,
    location: Option<Location>,
    omissions: Vec<String>,
    /// The times of a snapshot's checkpoints.
    entries: Vec<(String, SystemTime)>,
    latest: Option<String>,
    latest_has_newline: bool,
    gang: serde_json::Value,
}

#[derive(Deserialize)]
struct OldOrigin {
    #[serde(flatten)]
    rest: Origin,
    #[serde(default)]
    deleted: Vec<OsString>,
}

pub fn may_be_manifest(entry: &Entry) -> bool {
    trailer::has_name(entry) || entry.path == Path::new(SNAPSHOT_MANIFEST)
}

/// `json` is the contents of the last of `entries`. Returns `None` if that is a file of the job.
pub fn convert(entries: &[Entry], json: &[u8]) -> Option<(Description, Vec<Option<Attributes>>)> {
    let (last, entries) = entries.split_last()?;
    if trailer::has_name(last) {
        let mut old: Manifest<Vec<_>, Pairs> = serde_json::from_slice(json).ok()?;
        old.origin.as_ref()?;
        let (all, links) = (std::mem::take(&mut old.attributes), std::mem::take(&mut old.links));
        let count = entries.iter().filter(|it| !is_link(it)).count();
        return (all.len() == count).then(|| old.describe(entries, all, links));
    }
    let old: Manifest<Vec<_>, BTreeMap<String, String>> = serde_json::from_slice(json).ok()?;
    let all = old.attributes.iter().chain(&old.output_attributes);
    let all = all.map(|(at, mode)| (*at, *mode, false)).collect();
    let links = old.links.iter().map(|(path, to)| (path.into(), to.into())).collect();
    Some(old.describe(entries, all, links))
}

impl<A: Default, L: Default> Manifest<A, L> {
    /// `all` has the time and mode of each entry that is no link, and whether that is inherited.
    fn describe(
        self,
        entries: &[Entry],
        all: Vec<(SystemTime, u32, bool)>,
        links: Pairs,
    ) -> (Description, Vec<Option<Attributes>>) {
        let times = self.entries.iter().map(|(name, at)| (Path::new(name), *at)).into_map();
        let (writers, mut inodes) = (self.writers.into_iter().into_map(), BTreeMap::new());
        for (number, (path, first)) in (1..).zip(self.hard_links) {
            let inode = *inodes.entry(first).or_insert(number);
            inodes.insert(path, inode);
        }
        let own = |path: &OsString| Attributes {
            node: writers.get(path).copied().unwrap_or(self.node),
            inode: inodes.get(path).copied().unwrap_or(0),
            ..Attributes::default()
        };
        let mut all = all.into_iter();
        let attributes = entries.iter().map(|entry| {
            let is_private = matches!(entry.kind, Kind::File { executable: false, .. });
            let mode = if is_private { 0o644 } else { 0o755 };
            let listed =
                || Some((*entry.path.ancestors().find_map(|it| times.get(it))?, mode, false));
            let (at, mode, is_inherited) =
                (!is_link(entry)).then(|| all.next().or_else(listed))??;
            let path = entry.path.clone().into();
            Some(Attributes { modified: unix_nanos(at), mode, is_inherited, ..own(&path) })
        });
        let attributes = attributes.collect();
        let links = links.into_iter().chain(self.other_links);
        let (origin, deleted) = self.origin.map(|it| (it.rest, it.deleted)).unzip();
        let end = if self.latest_has_newline { "\n" } else { "" };
        let description = Description {
            links: links.map(|(path, to)| (path.clone(), to, Some(own(&path)))).collect(),
            deleted: deleted.unwrap_or_default(),
            about: About {
                node: self.node,
                origin,
                paths: self.paths,
                synced: self.synced,
                location: self.location,
                omissions: self.omissions,
                latest: self.latest.map(|it| it + end),
                is_uncoordinated: self.gang["is_released"] != false,
                ..About::default()
            },
        };
        (description, attributes)
    }
}

fn is_link(entry: &Entry) -> bool {
    matches!(entry.kind, Kind::Symlink { .. })
}
