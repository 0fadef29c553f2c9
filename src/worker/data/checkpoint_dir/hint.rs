//! Chooses the value of `DRIGS_RESTORE_CHECKPOINT`.

use std::{
    cmp::Reverse,
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use super::entry::{self, Entry, LATEST, entries};
use super::formats::{ACCELERATE_STATE, Integrity};
use super::listing::{self, open};
use super::names::{is_last, is_log, is_temporary, is_weights, series, step};
use drigs_client::blob::{self, Dir};
use drigs_core::model::Sort as _;

/// A file such as `last.pt` that is written this soon after a numbered checkpoint is a copy of it. The numbered one is preferred,
/// because it gives the job its step.
const COPY_TIME: Duration = Duration::from_secs(2);

/// Returns the name of the newest checkpoint at the top of the directory `path` that is not half-written. The name is empty if the
/// directory itself is the checkpoint. Adds a message to `notices` for each newer one that it skips.
pub fn hint(path: &Path, notices: &mut Vec<String>) -> Option<String> {
    let dir = blob::open_dir(path).ok()?;
    let mut candidates: Vec<(SystemTime, String)> = Vec::new();
    for entry in fs::read_dir(path).ok()?.flatten() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        let Ok(modified) = fs::metadata(entry.path()).and_then(|it| it.modified()) else {
            continue;
        };
        // What a pointer names is a candidate itself.
        let is_pointer = || {
            let target = || read_pointer(&dir, Path::new(&name));
            (name == LATEST && !entry.path().is_dir())
                || (entry.path().is_symlink()
                    && target().is_some_and(|it| it != name && dir.exists(it)))
        };
        if !(name.starts_with('.')
            || is_temporary(&name)
            || is_log(Path::new(&name))
            || is_pointer())
        {
            let is_copy = is_last(&name) && !name.ends_with(".ckpt");
            let at = modified.checked_sub(COPY_TIME).filter(|_| is_copy);
            candidates.push((at.unwrap_or(modified), name));
        }
    }
    candidates.order_by_key(|(at, name)| Reverse((*at, is_last(name), step(name))));
    let mut names: Vec<&str> = candidates.iter().map(|(_, name)| name.as_str()).collect();

    let latest = read_pointer(&dir, Path::new(LATEST)).filter(|it| dir.exists(it));
    if let Some(name) = latest.filter(|it| inspect(&dir, it, None).is_whole) {
        return Some(name);
    }
    let is_numbered_dir =
        |it: &&str| step(it).is_some() && dir.is_dir(it) && inspect(&dir, it, None).has_weights;
    let has_parts = names.iter().any(|it| it.ends_with(".distcp") || *it == ACCELERATE_STATE);
    if has_parts && !names.iter().any(is_numbered_dir) {
        let mut parts = names.iter().filter(|it| is_weights(Path::new(it)));
        let broken = parts.find(|it| !inspect(&dir, it, None).is_whole);
        notices.extend(broken.map(|it| skipped(it)));
        return broken.is_none().then(String::new);
    }

    // Other names may be settings, or an export of the weights alone.
    let is_preferred = |name: &str| step(name).is_some() || is_last(name);
    names.order_by_key(|name| !is_preferred(name));
    let (mut fallback, mut has_half_written) = (None::<&str>, false);
    for (index, &name) in names.iter().enumerate() {
        if !is_preferred(name) && fallback.is_some_and(is_preferred) {
            break;
        }
        let pattern = series(name);
        let previous = step(name)
            .and_then(|_| names[index + 1..].iter().copied().find(|it| series(it) == pattern));
        let found = inspect(&dir, name, previous);
        match (found.is_checkpoint, found.is_whole) {
            (false, _) => {}
            (true, false) => {
                notices.extend(fallback.is_none().then(|| skipped(name)));
                has_half_written = true;
            }
            (true, true) if found.has_weights => return Some(name.to_owned()),
            (true, true) => fallback = fallback.or(Some(name)),
        }
        // Two checkpoints of one series without weights show the job's format, so older entries need not be read.
        if fallback.is_some_and(|it| it != name && series(it) == pattern && !it.contains('.')) {
            break;
        }
    }
    fallback.filter(|it| is_preferred(it) || !has_half_written).map(str::to_owned)
}

fn read_pointer(dir: &Dir, path: &Path) -> Option<String> {
    entry::read_pointer(dir.read_link_contents(path).ok(), || open(dir, path))
}

fn skipped(name: &str) -> String {
    format!(
        "`{}` is not offered in DRIGS_RESTORE_CHECKPOINT, because it is truncated or lacks files",
        name.escape_debug()
    )
}

struct Inspected {
    is_checkpoint: bool,
    is_whole: bool,
    has_weights: bool,
}

/// Inspects the file or directory `name`. `previous` is the one before it in its series.
fn inspect(dir: &Dir, name: &str, previous: Option<&str>) -> Inspected {
    let list = |name: &str| listing::list(dir, &[name.into()]).unwrap_or_default();
    let (listing, before) = (list(name), previous.map(list).unwrap_or_default());
    let (all, before) = (entries(&listing), entries(&before));
    let checkpoints = || all.iter().filter(|it| it.is_checkpoint());
    let is_whole = |entry: &Entry<'_>| match entry.integrity(&|it| open(dir, it)) {
        Integrity::Truncated => false,
        Integrity::Unknown => !before.iter().any(|it| it.is_checkpoint() && entry.is_part_of(it)),
        Integrity::Complete => true,
    };
    // A directory of numbered checkpoints needs one that is whole.
    let (numbered, others): (Vec<_>, Vec<_>) =
        checkpoints().partition(|it| step(&it.path.to_string_lossy()).is_some() && !it.is_file());
    let has_logs = all.iter().any(|it| it.is_log);
    let has_weights = checkpoints().any(Entry::has_weights);
    let is_empty = all.is_empty() && listing.values().any(|it| it.is_dir());
    Inspected {
        is_checkpoint: has_weights || !(has_logs || is_empty),
        is_whole: others.into_iter().all(is_whole)
            && (numbered.is_empty() || numbered.into_iter().rev().any(is_whole)),
        has_weights,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Writes `files` ten seconds apart. `NAME:TEXT` gives a file's contents, and `NAME>TARGET` is a link.
    fn hint_for(files: &str) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        for (index, file) in files.split(' ').enumerate() {
            if let Some((name, target)) = file.split_once('>') {
                symlink(root.path().join(target), root.path().join(name)).unwrap();
                continue;
            }
            let (name, text) = file.split_once(':').unwrap_or((file, "{}"));
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs(10 * (index as u64 + 1));
            for path in path.ancestors().take_while(|it| *it != root.path()) {
                fs::File::open(path).unwrap().set_modified(at).unwrap();
            }
        }
        hint(root.path(), &mut Vec::new())
    }

    #[test]
    fn names_the_newest_checkpoint() {
        for (files, expected) in [
            ("model.pt args.json", "model.pt"),
            ("state.json", "state.json"),
            ("step-20 step-10 model.pt", "step-10"),
            ("step-10 step-30.tmp tmp-step-30 .step-30", "step-10"),
            ("step-20 step-30 latest:step-20\n", "step-20"),
            ("step-20 latest:step-99", "step-20"),
            ("step-5 step-6 latest>step-5", "step-5"),
            ("epoch=2-step=300.ckpt last.ckpt", "last.ckpt"),
            ("last.ckpt epoch=2-step=300.ckpt", "epoch=2-step=300.ckpt"),
            ("epoch=2.ckpt last.ckpt last-v1.ckpt", "last-v1.ckpt"),
            ("epoch=2.ckpt last.ckpt>epoch=2.ckpt", "epoch=2.ckpt"),
            ("best-2.pt checkpoint_last.pt", "checkpoint_last.pt"),
            ("step-1.pt step-2.pt metrics-2.json", "step-2.pt"),
            ("run/step-1/model.pt run/step-2/model.pt:", "run"),
            ("model.bin model_1.bin random_states_0.pkl", ""),
            ("__0_0.distcp .metadata", ""),
        ] {
            assert_eq!(hint_for(files).as_deref(), Some(expected), "{files}");
        }
    }

    #[test]
    fn never_names_a_log_or_a_half_written_checkpoint() {
        let first = "checkpoint-1/training_args.bin checkpoint-1/trainer_state.json";
        for (files, expected) in [
            ("step-1 train-2.log log_2.txt loss-2.png events.out.tfevents.2.host", Some("step-1")),
            ("step-1 version_2/events.out.tfevents.2 version_2/hparams.yaml", Some("step-1")),
            ("logs/train.log wandb/run-1/run.wandb wandb/run-1/config.yaml", None),
            ("step-1.pt step-2.pt:PK\x03\x04 latest:step-2.pt", Some("step-1.pt")),
            ("epoch=1.ckpt last.ckpt:", Some("epoch=1.ckpt")),
            (&format!("{first} checkpoint-2/training_args.bin"), Some("checkpoint-1")),
            ("args.json checkpoint-2/training_args.bin", None),
            ("checkpoint-2/config.json", None),
            ("s-1/model.bin s-1/optimizer.bin s-2/model.bin", Some("s-1")),
            ("s-1/__0_0.distcp s-1/.metadata s-2/__0_0.distcp s-2/.metadata.tmp", Some("s-1")),
            ("model.bin: random_states_0.pkl", None),
        ] {
            assert_eq!(hint_for(files).as_deref(), expected, "{files}");
        }
    }
}
