//! Lists the names and sizes of a dataset's files, in a form that fits into the cluster's state. Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

use serde::{Deserialize, Serialize};

use drigs_core::model::{Bytes, Dataset, counted};

/// Tools keep their own state in these directories, which differs for each download.
const SKIPPED: [&str; 2] = [".git", ".cache"];
const MAX_DEPTH: usize = 32;
const MAX_NAMED: usize = 5;

/// The files below a directory. If their list would exceed [`Dataset::MAX_CONTENTS`], an entry stands for a whole directory.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The number of components at which paths are cut.
    depth: usize,
    entries: BTreeMap<String, Sum>,
}

/// A number of files, their bytes, and the sum of the hashes of their names and sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Sum(u64, u64, u32);

impl Contents {
    /// Lists `dir`. With a `reference`, the list can be [compared](Self::differences) with that.
    ///
    /// # Errors
    /// `dir` cannot be read. A directory below it that cannot be read counts as empty.
    pub fn read(dir: &Path, reference: Option<&Contents>) -> io::Result<Contents> {
        let depth = reference.map_or(MAX_DEPTH, |it| it.depth);
        let (mut contents, mut size) = (Contents { depth, entries: BTreeMap::new() }, 0);
        let mut pending = vec![fs::read_dir(dir)?];
        while let Some(entries) = pending.last_mut() {
            let Some(entry) = entries.next().transpose()? else {
                pending.pop();
                continue;
            };
            let path = entry.path();
            if SKIPPED.iter().any(|it| entry.file_name() == *it) {
                continue;
            } else if entry.file_type()?.is_dir() {
                pending.extend(fs::read_dir(path));
                continue;
            }
            // A link counts as its target, whose path may differ between machines.
            let bytes = path.metadata().ok().filter(|it| it.is_file()).map_or(0, |it| it.len());
            let name = path.strip_prefix(dir).unwrap_or(&path).as_os_str();
            let hash = blake3::hash(&[name.as_bytes(), &bytes.to_le_bytes()].concat());
            let sum = Sum(1, bytes, u32::from_le_bytes(hash.as_bytes().as_chunks().0[0]));
            size += contents.add(&name.to_string_lossy(), sum);
            while reference.is_none() && size > Dataset::MAX_CONTENTS / 2 {
                contents.depth -= 1;
                let entries = std::mem::take(&mut contents.entries);
                size = entries.into_iter().map(|(name, sum)| contents.add(&name, sum)).sum();
            }
        }
        Ok(contents)
    }

    pub fn decode(text: &str) -> Option<Contents> {
        serde_json::from_str(text).ok()
    }

    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("the keys are strings")
    }

    /// Names what differs from `expected`, if anything does.
    pub fn differences(&self, expected: &Contents) -> Option<String> {
        let names = BTreeSet::from_iter(self.entries.keys().chain(expected.entries.keys()));
        let all = Vec::from_iter(names.into_iter().filter_map(|name| {
            let difference = match (self.entries.get(name), expected.entries.get(name)) {
                (found, expected) if found == expected => return None,
                (None, _) => String::from("is missing"),
                (_, None) => String::from("is new"),
                (Some(found), Some(expected)) if found.text() == expected.text() => {
                    String::from("has other names or sizes")
                }
                (Some(found), Some(expected)) => {
                    format!("has {} instead of {}", found.text(), expected.text())
                }
            };
            Some(format!("`{}` {difference}", if name.is_empty() { "." } else { name }))
        }));
        let named = all.chunks(MAX_NAMED).next()?;
        let more = Some(all.len() - named.len()).filter(|it| *it > 0);
        Some(named.join(", ") + &more.map(|it| format!(", and {it} more")).unwrap_or_default())
    }

    /// Returns by about how many bytes the encoded list has grown.
    fn add(&mut self, name: &str, Sum(files, bytes, hash): Sum) -> usize {
        let name = Vec::from_iter(name.split('/').take(self.depth)).join("/");
        let growth =
            if self.entries.contains_key(&name) { 0 } else { name.escape_default().count() + 20 };
        let sum = self.entries.entry(name).or_default();
        *sum = Sum(sum.0 + files, sum.1.wrapping_add(bytes), sum.2.wrapping_add(hash));
        growth
    }
}

impl Sum {
    fn text(self) -> String {
        match self {
            Sum(1, bytes, _) => counted(bytes, "byte"),
            Sum(files, bytes, _) => format!("{files} files of {}", Bytes(bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_named_by_its_file_or_in_a_large_dataset_by_its_directory() {
        for (images, expected) in [
            (
                3,
                "`images/0.png` is missing, `images/x.png` is new, `train.csv` has 2 bytes instead of 3 bytes",
            ),
            (3000, "`images` has other names or sizes, `train.csv` has 2 bytes instead of 3 bytes"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            ["images", ".cache", "empty"].iter().for_each(|it| fs::create_dir(path(it)).unwrap());
            (0..images).for_each(|it| fs::write(path(&format!("images/{it}.png")), "").unwrap());
            fs::write(path("train.csv"), "abc").unwrap();
            let text = Contents::read(dir.path(), None).unwrap().encode();
            assert!(text.len() <= Dataset::MAX_CONTENTS);
            let first = Contents::decode(&text).unwrap();
            let differences =
                || Contents::read(dir.path(), Some(&first)).unwrap().differences(&first);

            fs::write(path(".cache/lock"), "1").unwrap();
            fs::write(path("train.csv"), "xyz").unwrap();
            fs::remove_dir(path("empty")).unwrap();
            assert_eq!(differences(), None);
            fs::write(path("train.csv"), "ab").unwrap();
            fs::rename(path("images/0.png"), path("images/x.png")).unwrap();
            assert_eq!(differences().unwrap(), expected);
        }
    }
}
