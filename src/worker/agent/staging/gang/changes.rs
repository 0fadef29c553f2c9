//! What one node of a gang has done to its copy of a directory, and what that means for the files of the other nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};

use drigs_core::model::Sort as _;

/// A time in microseconds since the Unix epoch.
pub type Micros = u64;
/// A hash of a path.
pub type PathId = u64;

pub const SECOND: Micros = 1_000_000;
/// The time of a *kept* file: one that the attempt was given, and has not changed.
pub const KEPT: Micros = 0;
/// Two nodes cannot order their events by the clock if they are closer than this.
pub const CLOCK_SLACK: Micros = SECOND;
/// A node that makes the same [`Move`] within this time looks after its own copy of the directory.
const SAME_MOVE: Micros = 60 * SECOND;

/// This is a stored format: fields may be added but never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// When each file and directory was written, or [`KEPT`]. A path without a time counts as just written.
    pub times: BTreeMap<PathId, Micros>,
    /// The paths that another node's [`Move`] has produced. Their time is that of the move.
    pub moved: BTreeSet<PathId>,
    /// The paths that the attempt was given, and that are gone.
    pub deleted: BTreeSet<PathId>,
    /// Oldest first.
    pub moves: Vec<Move>,
    /// What to add to all these times to get the cluster's time.
    pub offset: i64,
}

/// The renaming or deletion of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub at: Micros,
    pub from: OsString,
    /// `None` for a deletion.
    pub to: Option<OsString>,
    /// The move applies to the files that other nodes wrote before this time. See [`set_boundaries`].
    pub until: Micros,
}

/// The moves that apply to one node's files, in the cluster's time.
pub struct Moves(BTreeMap<PathBuf, Vec<Move>>);

impl Changes {
    /// Returns when `path` was written, in the cluster's time.
    pub fn time(&self, path: &Path) -> Micros {
        match self.times.get(&path_id(path)) {
            Some(&KEPT) => KEPT,
            Some(at) => at.saturating_add_signed(self.offset),
            None => Micros::MAX,
        }
    }

    /// Returns the moves in the cluster's time.
    pub fn cluster_moves(&self) -> impl Iterator<Item = Move> {
        let shift = |at: Micros| at.saturating_add_signed(self.offset);
        self.moves.iter().map(move |it| Move {
            at: shift(it.at),
            until: shift(it.until),
            ..it.clone()
        })
    }
}

impl Move {
    /// Whether it makes way for a save, as `mv last previous` does, instead of completing one.
    pub fn precedes_save(&self) -> bool {
        self.until < self.at
    }
}

impl Moves {
    /// Collects the moves of `others`, without those that the node has also made itself.
    pub fn new<'a>(own: &Changes, others: impl Iterator<Item = &'a Changes>) -> Moves {
        let mut made = BTreeMap::<_, Vec<Micros>>::new();
        own.cluster_moves().for_each(|it| made.entry((it.from, it.to)).or_default().push(it.at));
        let mut moves = BTreeMap::<PathBuf, Vec<Move>>::new();
        for other in others.flat_map(Changes::cluster_moves) {
            let times = made.get(&(other.from.clone(), other.to.clone()));
            if !times.into_iter().flatten().any(|at| at.abs_diff(other.at) < SAME_MOVE) {
                moves.entry(other.from.clone().into()).or_default().push(other);
            }
        }
        moves.values_mut().for_each(|it| it.order_by_key(|it| it.at));
        Moves(moves)
    }

    /// Returns where a file would be in one shared directory, or `None` if it would be deleted. Also returns the time of its last
    /// move, if there was one. `at` is when the file was written, or when it was moved to `path` if `is_moved`.
    pub fn follow(
        &self,
        path: &Path,
        at: Micros,
        is_moved: bool,
    ) -> Option<(PathBuf, Option<Micros>)> {
        let (mut path, mut moved_at) = (path.to_owned(), is_moved.then(|| self.arrival(path, at)));
        loop {
            let applies = |it: &&Move| moved_at.map_or(at < it.until, |since| since < it.at);
            let first = path.ancestors().filter_map(|it| self.0.get(it)?.iter().find(applies));
            let Some(next) = first.min_by_key(|it| it.at) else { return Some((path, moved_at)) };
            let below = path.strip_prefix(&next.from).expect("the move is that of an ancestor");
            path = Path::new(next.to.as_ref()?).components().chain(below.components()).collect();
            moved_at = Some(next.at);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Move> {
        self.0.values().flatten()
    }

    /// Returns the time of the move that brought a file to `path` at about the time `at`. The mover's offset changes a little between
    /// two uploads, which must not put its earlier moves after that one.
    fn arrival(&self, path: &Path, at: Micros) -> Micros {
        let leads_there = |it: &&Move| it.to.as_ref().is_some_and(|to| path.starts_with(to));
        let times = self.iter().filter(leads_there).map(|it| it.at);
        times
            .filter(|it| it.abs_diff(at) < CLOCK_SLACK)
            .min_by_key(|it| it.abs_diff(at))
            .unwrap_or(at)
    }
}

/// Sets the [`Move::until`] of a node's `moves`, from the times of its own `files` and `directories`.
///
/// A program can rename a directory a millisecond after all nodes have written into it, or let them write a millisecond after it has
/// recreated one. Clocks cannot tell these apart. But the nodes write at about the same time, so within [`CLOCK_SLACK`] another node's
/// file goes with the mover's nearest own write. If the same renaming follows and has replaced those writes, the program is taken to
/// repeat itself.
pub fn set_boundaries(
    moves: &mut [Move],
    files: &BTreeMap<PathBuf, Micros>,
    directories: &BTreeSet<PathBuf>,
) {
    let times_below = |dir: &OsString| {
        let dir = PathBuf::from(dir);
        files.range(dir.clone()..).take_while(move |it| it.0.starts_with(&dir)).map(|it| *it.1)
    };
    let mut later = BTreeMap::<OsString, Move>::new();
    for it in moves.iter_mut().rev() {
        let (at, earliest) = (it.at, it.at.saturating_sub(CLOCK_SLACK));
        let following = later.get(&it.from);
        let repetition = following.filter(|next| next.to.is_some() && next.to == it.to);
        let in_target = || it.to.iter().flat_map(times_below).filter(|it| *it != KEPT);
        let next_use = match following {
            Some(next) if repetition.is_some() => in_target().chain([next.at]).min(),
            Some(next) => Some(next.at),
            None => times_below(&it.from).min(),
        };
        let next = match &it.to {
            Some(_) => next_use,
            None => (next_use.is_some() || directories.contains(Path::new(&it.from))).then_some(at),
        };
        let before = in_target().filter(|it| *it <= at && repetition.is_none()).max();
        let mut middle = next.map_or(Micros::MAX, |next| next.midpoint(before.unwrap_or(earliest)));
        if let Some(next) = repetition.filter(|it| it.precedes_save()) {
            middle = middle.min(at.saturating_sub(next.at - next.until));
        }
        it.until = middle.clamp(earliest, at + CLOCK_SLACK);
        later.insert(it.from.clone(), it.clone());
    }
}

pub fn path_id(path: &Path) -> PathId {
    hash(path.as_os_str().as_encoded_bytes())
}

pub fn hash(bytes: &[u8]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(bytes).as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

pub fn micros(at: SystemTime) -> Micros {
    at.duration_since(SystemTime::UNIX_EPOCH).map_or(1, |it| it.as_micros() as Micros).max(1)
}

pub fn from_nanos(at: i64) -> Micros {
    (at / 1000).max(1).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::Collect as _;

    /// Returns where the file `theirs` of another node ends up. `own` has the mover's files and `moves` its moves, with times in
    /// milliseconds.
    fn follow(moves: &[(u64, &str, &str)], own: &[(&str, u64)], theirs: (&str, u64)) -> String {
        let time = |millis: u64| 1000 * SECOND + millis * 1000;
        let mut moves = Vec::from_iter(moves.iter().map(|(at, from, to)| Move {
            at: time(*at),
            from: from.into(),
            to: (!to.is_empty()).then(|| to.into()),
            until: 0,
        }));
        let files = own.iter().map(|(path, at)| (PathBuf::from(path), time(*at))).into_map();
        set_boundaries(&mut moves, &files, &BTreeSet::new());
        let mover = Changes { moves, ..Changes::default() };
        let moves = Moves::new(&Changes::default(), [&mover].into_iter());
        let found = moves.follow(Path::new(theirs.0), time(theirs.1), false);
        found.map_or(String::from("deleted"), |it| it.0.display().to_string())
    }

    /// huggingface/transformers#20988, huggingface/transformers#27925.
    #[test]
    fn a_move_applies_to_earlier_files_and_spares_later_ones_although_clocks_differ() {
        for error in [0, 20, 40] {
            let at = 9000 - 20 + error;
            let rotate = [(9000, "s-1", "")];
            assert_eq!(follow(&rotate, &[("s-2/a", 8990)], ("s-1/b", at - 100)), "deleted");
            assert_eq!(follow(&rotate, &[("s-2/a", 8990)], ("s-1/b", 11_000)), "s-1/b");
            assert_eq!(follow(&rotate, &[("s-2/a", 8990)], ("s-10/b", at)), "s-10/b");

            let clear = [(9000, "c", "")];
            assert_eq!(follow(&clear, &[("c/a", 12_000)], ("c/b", at)), "c/b");
            assert_eq!(follow(&clear, &[("c/a", 12_000)], ("c/b", 8000)), "deleted");

            let publish = [(8700, "tmp", "s-1"), (9000, "tmp", "s-2")];
            let own = [("s-1/a", 8699), ("s-2/a", 8999)];
            assert_eq!(follow(&publish, &own, ("tmp/b", at)), "s-2/b");

            let replace = [(9000, "c", "old"), (9001, "tmp", "c"), (9002, "old", "")];
            assert_eq!(follow(&replace, &[("c/a", 8999)], ("tmp/b", at)), "c/b");
            assert_eq!(follow(&replace, &[("c/a", 8999)], ("c/b", 4000)), "deleted");

            let back_up = [(9000, "c", "old"), (9010, "old", "")];
            assert_eq!(follow(&back_up, &[("c/a", 9005)], ("c/b", at)), "c/b");

            let keep = [(3000, "c", "old"), (8999, "old", ""), (9000, "c", "old")];
            let keep = [&keep[..], &[(14_999, "old", ""), (15_000, "c", "old")]].concat();
            for own in [&[("old/a", 9001), ("c/a", 15_001)][..], &[("old/a", 8998)]] {
                assert_eq!(follow(&keep, own, ("c/b", at)), "old/b");
                assert_eq!(follow(&keep, own, ("c/b", at - 6000)), "deleted");
            }
        }
    }

    #[test]
    fn a_moved_file_stays_when_the_offset_of_the_mover_changes() {
        let step = |at, from: &str, to: Option<&str>| Move {
            at,
            from: from.into(),
            to: to.map(Into::into),
            until: at,
        };
        let (first, second) = (10 * SECOND, 20 * SECOND);
        let back_up = |at| [step(at - 100, "old", None), step(at, "c", Some("old"))];
        for offset in [-5000, 0, 5000] {
            let mover = Changes {
                moves: [first, second].map(back_up).concat(),
                offset,
                ..Changes::default()
            };
            let moves = Moves::new(&Changes::default(), [&mover].into_iter());
            let stays = |at| moves.follow(Path::new("old/b"), at, true).is_some();
            assert_eq!([first, second].map(stays), [false, true], "offset {offset}");
        }
    }

    /// ludwig-ai/ludwig#3381.
    #[test]
    fn a_node_that_replaces_its_own_copy_keeps_it() {
        let changes = |at| {
            let deletion = Move { at, from: "c".into(), to: None, until: at };
            Changes { moves: vec![deletion], ..Changes::default() }
        };
        let moves = Moves::new(&changes(10 * SECOND), [&changes(15 * SECOND)].into_iter());
        assert_eq!(moves.follow(Path::new("c/b"), 9 * SECOND, false), Some(("c/b".into(), None)));
    }
}
