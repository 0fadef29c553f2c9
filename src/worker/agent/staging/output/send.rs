//! Reads an attempt's output files for an upload.

use std::path::{Path, PathBuf};

use super::{origin, shares::Shares};
use crate::agent::staging::capture::copies::Capture;
use crate::agent::staging::capture::look::{Look, list_output};
use crate::agent::staging::{files_stream::Location, plan::Plan, user::io_error};
use crate::data::attempt_dir::given::{GivenFiles, Source};
use crate::data::checkpoint_dir::listing::Listing;
use drigs_client::blob::{self, About, Entry, Sink};
use drigs_core::model::Collect as _;

/// Adds the output files at `paths`, or all if there are none, to `sink`. Gives the calling thread the rights of the job's user.
pub fn send(location: Location, paths: Vec<String>, sink: &mut dyn Sink) -> blob::Result<()> {
    let dir = &location.dir;
    let plan = Plan::read(dir).map_err(io_error("read", dir.path()))?.unwrap_or_default();
    let (given, writers) =
        (GivenFiles::read(dir), Shares::read(dir).writers.into_iter().into_map());
    // The job's user cannot read the worker's records.
    let mut origin = origin::read(dir, &plan, &given, &Listing::new());
    let (top, mut wanted) = (location.enter()?, Vec::new());
    for path in &paths {
        let path = blob::relative_path(Path::new(path))?;
        wanted.extend(top.root().resolve(&path).ok().flatten().into_iter().chain([path]));
    }
    let synced =
        if plan.checkpoint_dir.is_some() { plan.declared_paths(&top)? } else { Vec::new() };
    let (mut look, mut listing) = (Look::new(), list_output(&top, &given)?);
    origin.removed = given.removed_in(&listing).unwrap_or(origin.removed);
    listing.retain(|path, _| {
        paths.is_empty() || wanted.iter().any(|it| path.starts_with(it) || it.starts_with(path))
    });
    look.add(None, top, listing);
    let edit = |Entry { path, attributes, .. }: &mut Entry| {
        if let Some(it) = attributes
            .as_mut()
            .filter(|_| given.source_in(path, &look.listing[path]) == Source::Restored)
        {
            (it.is_inherited, it.node) =
                (true, writers.get(path.as_os_str()).copied().unwrap_or(it.node));
        }
    };
    let synced = synced.into_iter().map(PathBuf::into).collect();
    let about = About { node: plan.node, origin: Some(origin), paths, synced, ..About::default() };
    Capture::default().send(&look, about, &edit, sink).map(drop)
}
