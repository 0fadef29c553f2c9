//! Runs rounds against the real state machine, with lost and late messages, changes of leader, late nodes and crashes.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{super::super::verdict::Series, *};
use drigs_core::model::{AttemptId, BlobKind};
use drigs_core::state::testing::World;

const TICK: Micros = SECOND / 10;
const SILENT_AFTER: Micros = 15 * SECOND;
/// After this time no message is lost, and the job either saves no more or is killed.
const CALM: Micros = 200 * SECOND;

#[derive(Default)]
struct Node {
    /// The number of the save that the node's shard is from, and the times of the last two writes.
    shard: u32,
    written_at: (Micros, Micros),
    next_write: Option<Micros>,
    scanned: u32,
    stored: u32,
    note: Note,
    coordinator: Coordinator,
    upload: Option<(Micros, u32)>,
    /// What the node last read: the other nodes' notes with their times, and the snapshot's sequence.
    notes: Vec<(Note, Micros)>,
    sequence: u64,
    /// Whether it does not count its writes.
    has_planted_bug: bool,
}

struct Simulation {
    rng: StdRng,
    now: Micros,
    world: World,
    nodes: Vec<Node>,
    board: Vec<Option<(Note, Micros)>>,
    /// The shards and the history of each committed snapshot.
    snapshots: Vec<(Vec<u32>, History)>,
    /// The commits whose senders have given up on them, which may still arrive.
    delayed: Vec<Proposal>,
}

fn root(shard: u32) -> BlobHash {
    BlobHash([shard as u8; 32])
}

impl Node {
    fn status(&self, index: usize, now: Micros) -> Status {
        let (before, written_at) = self.written_at;
        let (period, is_unfinished) =
            ((before > 0).then(|| written_at - before), self.scanned != self.shard);
        let series = Series {
            writes: if self.has_planted_bug { 0 } else { self.shard },
            written_at,
            period,
            is_unfinished,
            digest: index as u64,
            ..Series::default()
        };
        let series = (self.shard > 0).then_some((1, series)).into_iter().collect();
        Status {
            at: now,
            has_files: true,
            has_changed: self.scanned != self.stored,
            series,
            ..Status::default()
        }
    }
}

impl Simulation {
    fn new(seed: u64, has_planted_bug: bool) -> Simulation {
        let (mut rng, mut world) = (StdRng::seed_from_u64(seed), World::default());
        let count = rng.random_range(2..=3);
        let names = &["a", "b", "c"][..count];
        world.run("level 27");
        names.iter().for_each(|it| drop(world.run(&format!("worker {it} capable"))));
        world.run(&format!("job j nodes {count}"));
        world.run(&format!("place 1.0 on {}", names.join(" on ")));
        let node = |_| Node {
            next_write: Some(5 * SECOND),
            has_planted_bug,
            notes: vec![Default::default(); count],
            ..Node::default()
        };
        let (nodes, snapshots) =
            ((0..count).map(node).collect(), vec![(vec![0; count], History::default())]);
        Simulation {
            rng,
            now: 0,
            world,
            nodes,
            board: vec![None; count],
            snapshots,
            delayed: Vec::new(),
        }
    }

    fn has_fault(&mut self, chance: f64) -> bool {
        self.now < CALM && self.rng.random_bool(chance)
    }

    fn tick(&mut self) {
        self.now += TICK;
        // The nodes meet at a barrier after each save, and one may be late for the next.
        if self.nodes.iter().all(|it| it.next_write.is_none()) && self.now < CALM {
            let at = self.now + [3 * TICK, 3 * SECOND, 12 * SECOND][self.rng.random_range(0..3)];
            for index in 0..self.nodes.len() {
                let delay = if self.rng.random_bool(0.2) {
                    self.rng.random_range(0..9 * SECOND)
                } else {
                    0
                };
                self.nodes[index].next_write = Some(at + delay);
            }
        }
        if self.has_fault(0.003) {
            self.board.fill(None);
        }
        if self.rng.random_bool(0.01)
            && let Some(late) = self.delayed.pop()
        {
            self.commit(&late);
        }
        (0..self.nodes.len()).for_each(|it| self.advance(it));
    }

    fn advance(&mut self, index: usize) {
        let (now, is_sent, is_received) = (self.now, !self.has_fault(0.5), !self.has_fault(0.5));
        let node = &mut self.nodes[index];
        if node.next_write.take_if(|at| *at <= now).is_some() {
            (node.shard, node.written_at) = (node.shard + 1, (node.written_at.1, now));
        }
        if (now / TICK + 7 * index as u64).is_multiple_of(20) {
            node.scanned = node.shard;
            node.note.status = node.status(index, now);
        }
        if let (Some((_, shard)), Some(answer)) =
            (node.upload.filter(|it| it.0 <= now), &mut node.note.answer)
        {
            answer.root = Some(root(shard));
        }
        node.coordinator.write_to(&mut node.note);
        if is_sent {
            self.board[index] = Some((node.note.clone(), now));
        }
        if is_sent && is_received {
            node.notes
                .iter_mut()
                .zip(&self.board)
                .for_each(|(known, it)| *known = it.clone().unwrap_or(known.clone()));
            node.sequence = self.snapshots.len() as u64 - 1;
            self.serve(index);
        }
    }

    fn serve(&mut self, index: usize) {
        let (now, members, sequence) = (self.now, self.members(index), self.nodes[index].sequence);
        let history = self.snapshots[sequence as usize].1.clone();
        if let Some(proposal) =
            self.nodes[index].coordinator.step(index, &members, (&history, sequence), now)
        {
            let is_lost = self.has_fault(0.2);
            let is_stored = !is_lost && self.commit(&proposal) && !self.has_fault(0.2);
            self.delayed.extend(is_lost.then_some(proposal));
            self.nodes[index]
                .coordinator
                .close(if is_stored { Outcome::Stored } else { Outcome::Failed }, now);
        }
        let (members, took) = (self.members(index), self.rng.random_range(0..8 * SECOND));
        let (node, open) = (&mut self.nodes[index], open_round(&members));
        if let Some(Answer { round, .. }) = node.note.answer.take_if(|it| Some(it.round) != open)
            && let (Some(Outcome::Stored), Some((_, shard))) =
                (outcome_of(round, &members), node.upload.take())
        {
            node.stored = shard;
        }
        if let Some(round) = open.filter(|_| node.note.answer.is_none()) {
            node.note.answer = Some(Answer { round, status: node.status(index, now), root: None });
            node.upload = Some((now + took, node.scanned));
        }
    }

    fn members(&self, index: usize) -> Vec<Member> {
        let own = &self.nodes[index];
        let mut note = own.note.clone();
        own.coordinator.write_to(&mut note);
        let member = |(other, (known, at)): (usize, &(Note, Micros))| match other == index {
            true => Member::Running(Box::new(note.clone())),
            false if *at > 0 && self.now < at + SILENT_AFTER => {
                Member::Running(Box::new(known.clone()))
            }
            false => Member::Silent(known.status.clone()),
        };
        own.notes.iter().enumerate().map(member).collect()
    }

    /// Returns whether the state machine has accepted the proposal.
    fn commit(&mut self, proposal: &Proposal) -> bool {
        let Proposal { verdict, statuses, roots, replaces } = proposal;
        let (old, history) = &self.snapshots[*replaces as usize];
        let new = roots.iter().zip(old).map(|(root, old)| root.map_or(*old, |it| it.0[0].into()));
        let shards =
            if matches!(verdict, Verdict::Partial { .. }) { old.clone() } else { new.collect() };
        let history = history.after(statuses, verdict);
        let trees =
            Vec::from_iter(shards.iter().map(|it| format!("s{it}r{replaces} 1M"))).join(" and ");
        self.world.run(&format!("blob gang checkpoint 1.0.1 {trees} on a seq {}", replaces + 1));
        let attempt: AttemptId = "1.0.1".parse().unwrap();
        let is_accepted = self.world.state.gang_sequence(attempt, BlobKind::Checkpoint)
            == self.snapshots.len() as u64;
        self.snapshots.extend(is_accepted.then_some((shards, history)));
        is_accepted
    }

    /// Kills the job. The nodes commit their parts one after the other, unless their machines are lost.
    fn crash(&mut self) {
        let mut members =
            Vec::from_iter(self.nodes.iter().map(|it| Member::Running(Box::new(it.note.clone()))));
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            node.scanned = node.shard;
            if self.rng.random_bool(0.8) {
                members[index] = Member::Finished(node.status(index, self.now), root(node.shard));
                let sequence = self.snapshots.len() - 1;
                self.commit(&Proposal::last(
                    &members,
                    &self.snapshots[sequence].1,
                    sequence as u64,
                ));
            }
        }
    }

    fn run(mut self, crashes: bool) -> Result<(), String> {
        let end =
            if crashes { self.rng.random_range(6 * SECOND..CALM) } else { CALM + 90 * SECOND };
        while self.now < end {
            self.tick();
        }
        if crashes {
            self.crash();
        }
        let all = Vec::from_iter(self.snapshots.iter().map(|it| &it.0));
        let is_whole = all.iter().all(|shards| shards.iter().all(|it| *it == shards[0]));
        let is_current = crashes || all.last().is_some_and(|it| it[0] == self.nodes[0].shard);
        (is_whole && all.is_sorted() && is_current).then_some(()).ok_or_else(|| format!("{all:?}"))
    }
}

#[test]
fn each_snapshot_has_one_save_of_all_nodes_and_the_last_save_is_stored() {
    for seed in 0..200 {
        assert_eq!(Simulation::new(seed, false).run(seed % 2 == 0), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_simulation_finds_a_mixture_if_the_nodes_do_not_count_their_writes() {
    assert!((0..200).any(|seed| Simulation::new(seed, true).run(true).is_err()));
}
