//! Reads an attempt's output files for an upload.

use std::{
    collections::BTreeMap,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use super::{origin, shares::Shares};
use crate::agent::staging::{
    files_stream::Location,
    plan::Plan,
    user::{WorkingDir, io_error},
};
use crate::data::attempt_dir::{
    given::GivenFiles,
    output_files::{self, Changes},
};
use crate::data::checkpoint_dir::open;
use drigs_client::blob::{self, Entry, Kind, Sink, output::Manifest};
use drigs_core::model::Collect as _;

/// Adds the output files at `paths`, or all if there are none, and their manifest to `sink`. Gives the calling thread the rights of
/// the job's user.
pub fn send(location: Location, paths: Vec<String>, sink: &mut dyn Sink) -> blob::Result<()> {
    let dir = &location.dir;
    let plan = Plan::read(dir).map_err(io_error("read", dir.path()))?.unwrap_or_default();
    let given = GivenFiles::read(dir);
    let (origin, changes) = (origin::read(dir, &plan, &given), output_files::changes(dir, &given));
    let Changes { entries, is_complete: true } = changes else {
        return Err(blob::Error::Refused(String::from(
            "a directory in the job's working directory is unreadable or nested too deeply; fetch the rest with `drigs cp`",
        )));
    };
    let mut writers = Shares::read(dir).writers;
    let restored = entries.iter().filter(|it| it.1.2).map(|it| it.0.path.as_os_str()).into_set();
    writers.retain(|it| restored.contains(it.0.as_os_str()));
    let top = location.enter()?;
    let mut wanted = Vec::new();
    for path in &paths {
        let path = blob::relative_path(Path::new(path))?;
        wanted.extend(top.root().resolve(&path).ok().flatten().into_iter().chain([path]));
    }
    let is_wanted = |path: &Path| {
        paths.is_empty() || wanted.iter().any(|it| path.starts_with(it) || it.starts_with(path))
    };
    let synced =
        if plan.checkpoint_dir.is_some() { plan.declared_paths(&top)? } else { Vec::new() };
    let mut manifest = Manifest {
        origin,
        node: plan.node,
        writers,
        synced: synced.into_iter().map(PathBuf::into).collect(),
        ..Manifest::default()
    };
    manifest.origin.deleted = given.deleted(&top.dir).into_iter().map(PathBuf::into).collect();
    // The first name of each inode that has several.
    let mut names = BTreeMap::<u64, PathBuf>::new();
    for (entry, attributes) in entries.into_iter().filter(|it| is_wanted(&it.0.path)) {
        match &entry.kind {
            Kind::Symlink { target } => {
                manifest.links.push((entry.path.clone().into(), target.into()));
                portable_link(&top, &entry.path, target)
                    .map_or(Ok(()), |it| sink.add(&it, &mut io::empty()))?;
                continue;
            }
            Kind::Directory => sink.add(&entry, &mut io::empty())?,
            Kind::File { .. } => {
                let mut file =
                    open(&top.dir, &entry.path).map_err(io_error("read", &entry.path))?;
                if let Some(stat) = file.metadata().ok().filter(|it| it.nlink() > 1) {
                    let first = names.entry(stat.ino()).or_insert_with(|| entry.path.clone());
                    if *first != entry.path {
                        manifest.hard_links.push((entry.path.clone().into(), first.clone().into()));
                    }
                }
                sink.add(&entry, &mut file)?;
            }
        }
        manifest.attributes.push(attributes);
    }
    Manifest { paths, ..manifest }.write(sink)
}

/// Returns the link as `drigs cp` and `--input` get it, unless it leaves the directory.
fn portable_link(top: &WorkingDir, path: &Path, target: &Path) -> Option<Entry> {
    let target = match target.is_absolute() {
        true => blob::link_target(&path.with_file_name(""), &top.root().resolve(target).ok()??),
        false => target.to_owned(),
    };
    Some(Entry { path: path.to_owned(), kind: Kind::Symlink { target } })
        .filter(|it| it.link_destination().is_ok())
}
