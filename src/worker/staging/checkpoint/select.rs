//! Chooses the entries of a checkpoint directory that together make its newest complete checkpoint. Does no I/O.
//!
//! Entries whose names differ only in their step numbers form a *series*, such as `model-100.pt` and `model-200.pt`. A checkpoint
//! is the newest complete entry of each series.

use std::collections::{BTreeMap, BTreeSet};

use super::scan::{Entry, Listing};

/// Words in a checkpoint's file name after which a number identifies a part, such as a shard or rank, and not a training step.
const PART_WORDS: [&str; 9] =
    ["fold", "layer", "node", "of", "part", "rank", "seed", "shard", "rng_state"];

/// Chooses which files and directories of a checkpoint directory to upload, and returns them oldest first.
///
/// Entries whose names differ only in the training step, such as `model-100.pt` and `model-200.pt`, form a series. From each
/// series, the newest `depth` complete entries are chosen. Returns nothing while a part of the checkpoint is being rewritten.
///
/// `is_complete` receives an entry and its predecessor in the series, and says whether the entry is fully written.
pub fn select<'a>(
    listing: &'a Listing,
    depth: usize,
    is_complete: &dyn Fn(&Entry, Option<&Entry>) -> bool,
) -> Vec<&'a Entry> {
    let mut series = BTreeMap::<String, Vec<&Entry>>::new();
    for entry in &listing.entries {
        series.entry(parse(&entry.name).0).or_default().push(entry);
    }
    // While `optimizer-200.pt` is incomplete, `model-200.pt` is useless.
    let mut unfinished = BTreeSet::new();
    let mut candidates = Vec::new();
    for entries in series.values() {
        // A job updates `latest` after it has written the checkpoint.
        let named = entries.iter().position(|it| Some(&it.name) == listing.latest.as_ref());
        let mut complete = Vec::new();
        for index in (0..named.map_or(entries.len(), |index| index + 1)).rev() {
            if complete.len() > depth {
                break;
            } else if is_complete(entries[index], entries[..index].last().copied()) {
                complete.push(entries[index]);
            } else {
                unfinished.extend(step(&entries[index].name));
            }
        }
        candidates.push((entries, complete));
    }
    let (mut chosen, mut lacking) = (BTreeSet::new(), Vec::new());
    for (entries, mut complete) in candidates {
        complete.retain(|it| step(&it.name).is_none_or(|step| !unfinished.contains(&step)));
        lacking.extend(entries.last().copied().filter(|_| complete.is_empty()));
        chosen.extend(complete.iter().take(depth).map(|it| it.name.as_str()));
    }
    // Beside numbered checkpoints, a status file that keeps changing is left out.
    let has_steps = chosen.iter().any(|name| step(name).is_some());
    if lacking.iter().any(|it| !has_steps || it.has_weights() || step(&it.name).is_some()) {
        return Vec::new();
    }
    listing.entries.iter().filter(|it| chosen.contains(it.name.as_str())).collect()
}

pub fn step(name: &str) -> Option<u64> {
    parse(name).1
}

/// Splits a checkpoint's file name into a pattern with `#` for step numbers, and the last such number. For example,
/// `rank1-step200.pt` gives `("rank1-step#.pt", 200)`.
pub fn parse(name: &str) -> (String, Option<u64>) {
    let is_extension = |(_, end): &(&str, &str)| {
        end.starts_with(char::is_alphabetic) && end.chars().all(char::is_alphanumeric)
    };
    let (mut rest, extension) = name.rsplit_once('.').filter(is_extension).unwrap_or((name, ""));
    let (mut series, mut step) = (String::new(), None);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, from_digits) = rest.split_at(start);
        rest = from_digits.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = &from_digits[..from_digits.len() - rest.len()];
        let word = before.trim_end_matches(['-', '_', '=', '.']).to_ascii_lowercase();
        series.push_str(before);
        if PART_WORDS.iter().any(|it| word.ends_with(it))
            || rest.starts_with("-of-")
            || extension == "distcp"
        {
            series.push_str(digits);
        } else {
            series.push('#');
            step = digits.parse().ok();
        }
    }
    (format!("{series}{rest}.{extension}"), step)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::{super::scan::Version, *};

    /// `names` are in the order of writing. `!` marks an incomplete entry, and `@` the one that `latest` names.
    fn chosen(names: &str, depth: usize) -> String {
        let version = Version { inode: 1, size: 1, modified: SystemTime::UNIX_EPOCH };
        let entry =
            |name: &str| Entry { name: name.into(), files: [(name.into(), version)].into() };
        let listing = Listing {
            entries: names.split(' ').map(|it| entry(it.trim_matches(['!', '@']))).collect(),
            latest: names.split(' ').find_map(|it| it.strip_prefix('@')).map(str::to_owned),
            ..Listing::default()
        };
        let chosen = select(&listing, depth, &|it, _| !names.contains(&format!("!{}", it.name)));
        chosen.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn chooses_the_newest_complete_entry_of_each_series() {
        for (names, expected) in [
            ("args.json checkpoint-5 checkpoint-10 !checkpoint-15", "args.json checkpoint-10"),
            ("model-1.pt optim-1.pt model-2.pt !optim-2.pt", "model-1.pt optim-1.pt"),
            ("rank0-s1.pt rank1-s1.pt rank0-s2.pt rank1-s2.pt", "rank0-s2.pt rank1-s2.pt"),
            ("m-1-of-2.bin m-2-of-2.bin", "m-1-of-2.bin m-2-of-2.bin"),
            ("epoch=1-loss=0.9.ckpt epoch=2-loss=0.45.ckpt", "epoch=2-loss=0.45.ckpt"),
            ("state-1 state-2 model.ckpt-1 model.ckpt-2", "state-2 model.ckpt-2"),
            ("global_step1 @global_step2 global_step3", "global_step2"),
            ("step-1 !progress.txt", "step-1"),
            ("resnet50.pt !optim.pt", ""),
            ("args.json !state", ""),
            ("args.json !step-1", ""),
        ] {
            assert_eq!(chosen(names, 1), expected, "{names}");
        }
        assert_eq!(chosen("step-1 step-2 step-3 !step-4", 2), "step-2 step-3");
    }
}
