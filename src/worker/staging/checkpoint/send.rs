//! Reads the files of a snapshot into an upload.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use super::{manifest::Manifest, select::is_status};
use crate::checkpoint_dir::{Entry, LATEST, Listing, Role, Version, open, read_pointer};
use drigs_client::blob::{self, Dir, Kind, Sink, Stamp, Stamped, StatCache};

/// Adds `snapshot` and its manifest to `sink`. `known` is what this function returned for the last committed snapshot.
///
/// Fails with [`blob::Error::Changed`] unless all files but logs and status files are as they were listed.
pub fn send(
    dir: &Dir,
    snapshot: &Listing,
    mut manifest: Manifest,
    known: &StatCache,
    sink: &mut dyn Sink,
) -> blob::Result<StatCache> {
    describe(dir, snapshot, &mut manifest);
    for (path, version) in &snapshot.directories {
        sink.add(&blob::Entry { path: path.clone(), kind: Kind::Directory }, &mut io::empty())?;
        manifest.attributes.push((version.modified, version.mode));
    }
    // Read first what the job changes first: status files, files that it rewrites, and then the checkpoints that it deletes next.
    let mut entries: Vec<&Entry> = snapshot.entries.iter().collect();
    entries.sort_by_key(|it| (!is_status(it), it.step().is_some()));
    let mut listed = Vec::new();
    for entry in entries {
        let may_change = is_status(entry) && !snapshot.pointers.contains_key(&entry.name);
        listed.extend(entry.files.iter().map(|it| (it, may_change)));
        listed.extend(entry.logs.iter().map(|it| (it, true)));
    }
    let files: Vec<Stamped> = listed.iter().map(|((path, it), _)| stamped(path, it)).collect();
    let mut sent: Vec<Option<Version>> = listed.iter().map(|((_, it), _)| Some(**it)).collect();
    let cache = known.add_files(&files, sink, &mut |index, sink| {
        let ((path, version), may_change) = listed[index];
        sent[index] = send_file(dir, path, (!may_change).then_some(*version), sink)?;
        Ok(())
    })?;
    manifest.attributes.extend(sent.iter().flatten().map(|it| (it.modified, it.mode)));
    // These copies are for `drigs cp`. A restore takes all links from the manifest.
    for (path, target) in &snapshot.links {
        let link =
            blob::Entry { path: path.clone(), kind: Kind::Symlink { target: target.clone() } };
        if link.link_destination().is_ok() {
            sink.add(&link, &mut io::empty())?;
        }
    }
    // A checkpoint that has gained files was listed during a pause in its save.
    let now = Listing::read(dir).map_err(|error| blob::Error::reading(Path::new("."), error))?;
    let counts: BTreeMap<_, _> =
        snapshot.checkpoints().map(|it| (&it.name, it.files.len())).collect();
    let has_grown = |it: &&Entry| counts.get(&it.name).is_some_and(|count| it.files.len() > *count);
    if let Some(entry) = now.entries.iter().find(has_grown) {
        return Err(blob::Error::Changed(entry.name.clone()));
    }
    manifest.write(sink).map(|()| cache)
}

fn describe(dir: &Dir, snapshot: &Listing, manifest: &mut Manifest) {
    let is_listed =
        |it: &&Entry| matches!(it.role, Role::Checkpoint | Role::Side) && dir.exists(&it.name);
    let entries = snapshot.entries.iter().filter(is_listed);
    manifest.entries = entries.map(|it| (it.name.clone(), it.modified)).collect();
    let plain = |path: &PathBuf| path.to_str().filter(|it| !it.contains('/')).map(str::to_owned);
    for (path, target) in &snapshot.links {
        match plain(path).zip(plain(target)) {
            Some((name, target)) => _ = manifest.links.insert(name, target),
            None => manifest.other_links.push((path.into(), target.into())),
        }
    }
    let text = snapshot.entries.iter().find(|it| it.name == LATEST);
    if let Some((text, name)) = text.zip(read_pointer(dir, Path::new(LATEST)))
        && snapshot.pointers.get(LATEST) == Some(&name)
        && text.size() <= name.len() as u64 + 1
    {
        manifest.latest_has_newline = text.size() > name.len() as u64;
        manifest.latest = Some(name);
    }
}

/// Adds a file, which must be the version `expected` if that is given. Returns the version added, or `None` if the file is gone.
fn send_file(
    dir: &Dir,
    path: &Path,
    expected: Option<Version>,
    sink: &mut dyn Sink,
) -> blob::Result<Option<Version>> {
    let changed = || blob::Error::Changed(path.display().to_string());
    let mut file = match open(dir, path) {
        Ok(file) => cap_std::fs::File::from_std(file),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(blob::Error::reading(path, error));
        }
        Err(_) => return expected.map_or(Ok(None), |_| Err(changed())),
    };
    let check = |file: &cap_std::fs::File| {
        let version = file.metadata().and_then(|it| Version::of(&it));
        let version = version.map_err(|error| blob::Error::reading(path, error))?;
        let state = |it: Version| (it.inode, it.size, it.modified);
        match expected {
            Some(expected) if state(expected) != state(version) => Err(changed()),
            Some(_) | None => Ok(expected.unwrap_or(version)),
        }
    };
    let version = check(&file)?;
    sink.add(&stamped(path, &version).entry, &mut file)?;
    check(&file).map(|_| Some(version))
}

fn stamped(path: &Path, version: &Version) -> Stamped {
    let Version { inode, size, mode, modified, created } = *version;
    let kind = Kind::File { size, executable: mode & 0o100 != 0 };
    let stamp = Stamp { device: 0, inode, modified, changed: created };
    Stamped { entry: blob::Entry { path: path.to_owned(), kind }, stamp: Some(stamp) }
}
