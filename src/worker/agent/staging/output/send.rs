//! Reads an attempt's output files for an upload.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::origin;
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
        synced: synced.into_iter().map(PathBuf::into).collect(),
        ..Manifest::default()
    };
    manifest.origin.deleted = given.deleted(&top.dir).into_iter().map(PathBuf::into).collect();
    for (entry, attributes) in entries.into_iter().filter(|it| is_wanted(&it.0.path)) {
        match &entry.kind {
            Kind::Symlink { target } => {
                manifest.links.push((entry.path.clone().into(), target.into()));
                portable_link(&top, &entry.path, target)
                    .map_or(Ok(()), |it| sink.add(&it, &mut io::empty()))?;
                continue;
            }
            Kind::Directory => sink.add(&entry, &mut io::empty())?,
            Kind::File { .. } => sink.add(
                &entry,
                &mut open(&top.dir, &entry.path).map_err(io_error("read", &entry.path))?,
            )?,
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
