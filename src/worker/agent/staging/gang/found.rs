//! Reconciles the listing of a newly watched directory with its events, so that no write counts twice. No I/O.
//!
//! A directory is watched first and listed afterwards, so both can show the same write.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::changes::{Micros, SECOND};

/// How long a busy machine may take between creating a file and opening it, which are two events of one system call.
const OPEN_TIMEOUT: Micros = SECOND;

/// The files of which a listing has counted one write, whose events may still come.
#[derive(Default)]
pub struct Found {
    files: BTreeMap<PathBuf, Counted>,
    /// The number of the current *batch*, which is the events until their queue is next empty.
    batch: u64,
}

/// What a listing knows about a file.
#[derive(Clone, Copy)]
pub enum Listed {
    /// Its directory is not new.
    Old,
    /// It is in a new directory, and has data.
    Written,
    /// It is in a new directory, and was empty at this time.
    Empty(Micros),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Created,
    /// For reading or writing.
    Opened,
    ClosedAfterReading,
    ClosedAfterWriting,
    /// Another file was renamed to this one.
    Replaced,
    Removed,
}

struct Counted {
    batch: u64,
    opening: Opening,
    /// How often the file is open for something other than the counted write.
    others: u32,
}

/// When the [`Event::Opened`] of the counted write can come.
#[derive(Clone, Copy)]
enum Opening {
    Never,
    InBatch,
    Until(Micros),
}

impl Found {
    pub fn len(&self) -> usize {
        self.files.len()
    }

    pub fn add(&mut self, path: PathBuf, listed: Listed) {
        let opening = match listed {
            Listed::Old => Opening::Never,
            Listed::Written => Opening::InBatch,
            Listed::Empty(at) => Opening::Until(at + OPEN_TIMEOUT),
        };
        self.files.insert(path, Counted { batch: self.batch, opening, others: 0 });
    }

    pub fn remove_dir(&mut self, dir: &Path) {
        self.files.retain(|it, _| !it.starts_with(dir));
    }

    pub fn end_batch(&mut self) {
        self.batch += 1;
    }

    /// Takes an event of any file. Returns whether it ends a write that is not counted yet.
    pub fn handle(&mut self, path: &Path, event: Event, now: Micros) -> bool {
        let Some(file) = self.files.get_mut(path) else {
            return matches!(event, Event::ClosedAfterWriting | Event::Replaced);
        };
        let (is_in_batch, is_open_again) = (file.batch == self.batch, file.others > 0);
        match event {
            Event::Created => file.opening = Opening::Until(Micros::MAX),
            Event::Opened => {
                let is_counted = match std::mem::replace(&mut file.opening, Opening::Never) {
                    Opening::Never => false,
                    Opening::InBatch => is_in_batch,
                    Opening::Until(at) => is_in_batch || now <= at,
                };
                file.others = file.others.saturating_add(u32::from(!is_counted));
            }
            Event::ClosedAfterReading => file.others = file.others.saturating_sub(1),
            Event::ClosedAfterWriting | Event::Replaced | Event::Removed => {
                self.files.remove(path);
            }
        }
        (event == Event::ClosedAfterWriting && is_open_again)
            || (event == Event::Replaced && !is_in_batch)
    }
}

#[cfg(test)]
mod tests {
    use super::{Event::*, *};

    /// What the job does. `None` stands for writing data, which has no event.
    type Steps = &'static [Option<Event>];

    const READ: Steps = &[Some(Opened), Some(ClosedAfterReading)];
    const REWRITE: Steps = &[Some(Opened), None, Some(ClosedAfterWriting)];
    const REPLACE: Steps = &[Some(Replaced)];
    const CREATE: Steps = &[Some(Created), Some(Opened), None, Some(ClosedAfterWriting)];
    const CREATE_EMPTY: Steps = &[Some(Created), Some(Opened), Some(ClosedAfterWriting)];
    const CREATE_WITH_READER: Steps = &[
        Some(Created),
        Some(Opened),
        None,
        Some(Opened),
        Some(ClosedAfterReading),
        None,
        Some(ClosedAfterWriting),
    ];

    /// Counts the writes if the watch, the listing and the end of the batch come after these numbers of the `first` steps.
    fn count(first: Steps, [watch, list, end]: [usize; 3], later: &[Steps]) -> usize {
        let (mut found, path) = (Found::default(), Path::new("shard"));
        if list > 0 {
            let has_data = first[..list].iter().any(|it| matches!(it, None | Some(Replaced)));
            found.add(path.into(), if has_data { Listed::Written } else { Listed::Empty(0) });
        }
        let mut batch = |steps: Steps, now| {
            let count = steps.iter().flatten().filter(|it| found.handle(path, **it, now)).count();
            found.end_batch();
            count
        };
        let count = usize::from(list > 0) + batch(&first[watch..end], 0) + batch(&first[end..], 1);
        count + later.iter().map(|it| batch(it, 2 * OPEN_TIMEOUT)).sum::<usize>()
    }

    #[test]
    fn each_write_counts_once_whenever_the_directory_is_watched_and_listed() {
        let later: [&[Steps]; 6] = [
            &[],
            &[READ],
            &[REWRITE, REWRITE],
            &[REPLACE, REPLACE],
            &[READ, REWRITE, REPLACE],
            &[&[Some(Removed)], CREATE],
        ];
        for first in [CREATE, CREATE_EMPTY, CREATE_WITH_READER, REPLACE] {
            let from = |start| start..=first.len();
            let times =
                from(0).flat_map(|a| from(a).flat_map(move |b| from(b).map(move |c| [a, b, c])));
            for (times, later) in times.flat_map(|times| later.map(|it| (times, it))) {
                let writes =
                    1 + later.iter().filter(|it| [REWRITE, REPLACE, CREATE].contains(it)).count();
                assert_eq!(count(first, times, later), writes, "{first:?} {times:?} {later:?}");
            }
        }
    }

    #[test]
    fn a_write_directly_after_the_renaming_of_its_directory_counts() {
        let (mut found, path) = (Found::default(), Path::new("shard"));
        found.add(path.into(), Listed::Old);
        let ends = [Opened, ClosedAfterWriting].map(|it| found.handle(path, it, 0));
        assert_eq!(ends, [false, true]);
    }
}
