//! Selects the best-connected GPUs of one machine for a job that asks for fast interconnects (`topology_aware`).
//!
//! All-reduce passes gradients around a ring of GPUs, so the ring's slowest link limits its speed (Patarasuk and Yuan, "Bandwidth
//! optimal all-reduce algorithms for clusters of workstations", 2009). The job therefore gets the GPUs that form the fastest ring.
//!
//! Among equally fast choices, the scheduler prefers the one that best keeps well-connected GPUs together. It considers the job's
//! own GPUs, the GPUs left free, and the GPUs that will be free after the next job ends.

use std::{
    cmp::{Ordering, Reverse},
    collections::BTreeSet,
    iter,
};

use crate::model::{
    GpuSet,
    topology::{Link, Topology},
};

/// A [`GpuSet`] as a plain bitmask: bit `i` is set if the machine's GPU `i` is in the set.
type Bits = u64;

/// Interconnect scores for the GPU sets of a machine. Computed once per topology and queried for every job.
#[derive(Clone, Debug)]
pub(super) struct Rings {
    all: Bits,
    scores: Scores,
}

#[derive(Clone, Debug)]
enum Scores {
    /// All links are equal, so every GPU set is equally good.
    Uniform,
    Exact(Table),
    /// The machine has too many GPUs to score every set.
    Heuristic(Topology),
}

/// Scores of every GPU set, indexed by the set's bitmask.
#[derive(Clone, Debug)]
struct Table {
    /// For each GPU set, the speed in GB/s of the best all-reduce ring through it. A ring is as fast as its slowest link.
    speeds: Vec<u32>,
    /// For each subset of the machine's GPUs, a score of how well they are connected. It combines the all-reduce speeds that jobs
    /// of each size could reach within the subset.
    closeness: Vec<u32>,
}

impl Rings {
    /// Maximum number of GPUs in a machine for which every GPU subset is scored in advance. The table takes 512 KiB for 16 GPUs
    /// and doubles with each further GPU.
    const MAX_TABLE_GPUS: usize = 16;

    pub fn new(topology: &Topology) -> Rings {
        let kinds: BTreeSet<Link> = topology.links().collect();
        let scores = match topology.gpus() {
            _ if kinds.len() <= 1 => Scores::Uniform,
            ..=Self::MAX_TABLE_GPUS => Scores::Exact(Table::new(topology)),
            _ => Scores::Heuristic(topology.clone()),
        };
        Rings { all: Bits::MAX >> (Bits::BITS as usize - topology.gpus()), scores }
    }

    /// Selects the `count` free GPUs that have the fastest links between them. Returns `None` if too few are free.
    ///
    /// `held` lists the GPUs of each running job. If several choices are equally fast, the one that leaves the best-connected GPUs
    /// for later jobs wins, counting the GPUs that running jobs will release.
    pub fn choose(&self, free: GpuSet, held: &[GpuSet], count: u32) -> Option<GpuSet> {
        let free = free.0 & self.all;
        if free.count_ones() < count {
            return None;
        }
        let held: Vec<Bits> = held.iter().map(|set| set.0 & self.all).collect();
        self.best(free, &held, count).map(GpuSet)
    }

    /// Returns the speed of the best all-reduce ring through `gpus` in GB/s. Returns 0 if the machine's links are all equal, or
    /// it has too many GPUs to score.
    pub fn speed(&self, gpus: GpuSet) -> u32 {
        match &self.scores {
            Scores::Exact(table) => table.speeds[(gpus.0 & self.all) as usize],
            Scores::Uniform | Scores::Heuristic(_) => 0,
        }
    }

    fn best(&self, free: Bits, held: &[Bits], count: u32) -> Option<Bits> {
        match &self.scores {
            _ if count == 0 => Some(0),
            Scores::Uniform => Some(lowest(free, count)),
            Scores::Exact(table) => table.choose(free, held, count),
            Scores::Heuristic(topology) => choose_greedily(topology, free, count),
        }
    }
}

impl Table {
    fn new(topology: &Topology) -> Table {
        let speeds = ring_speeds(topology);
        let closeness = closeness(&speeds, topology.gpus() as u32);
        Table { speeds, closeness }
    }

    fn choose(&self, free: Bits, held: &[Bits], count: u32) -> Option<Bits> {
        let speed_of = |set: Bits| self.speeds[set as usize];
        let fastest = subsets(free, count).map(speed_of).max()?;
        subsets(free, count)
            .filter(|set| speed_of(*set) == fastest)
            .min_by_key(|set| Reverse(self.closeness_after(*set, free, held)))
    }

    /// Scores a choice of GPUs for a job by how well it keeps groups of well-connected GPUs together; higher is better. Used to
    /// break ties between equally fast choices.
    ///
    /// For each job that could end next, including the new one, it adds up the connectivity scores of three sets: the chosen GPUs,
    /// the GPUs that stay free, and the GPUs that will be free once that job has ended.
    fn closeness_after(&self, job: Bits, free: Bits, held: &[Bits]) -> u64 {
        let within =
            |set: Bits| u64::from(self.closeness[set as usize & (self.closeness.len() - 1)]);
        let left = free & !job;
        let now = within(job) + within(left);
        held.iter().chain([&job]).map(|released| now + within(left | released)).sum()
    }
}

/// Returns the approximate speed of a link between two GPUs, in GB/s per direction. It ranges from 9 across NUMA nodes (implied by
/// published DGX-1 results) to 25 per NVLink (NVIDIA's V100 whitepaper). Choosing the fastest GPUs for a job depends only on the
/// order of these values. The exact values matter only for breaking ties.
fn speed(link: Link) -> u32 {
    match link {
        Link::Sys => 9,
        Link::Node => 10,
        Link::Phb => 11,
        Link::Pxb => 12,
        Link::Pix => 13,
        Link::Nv(count) => 25 * u32::from(count.get()),
    }
}

/// Returns, for every GPU set, the speed of the slowest link in its best ring, or 0 for a single GPU.
fn ring_speeds(topology: &Topology) -> Vec<u32> {
    let mut speeds = vec![0; 1 << topology.gpus()];
    let steps: BTreeSet<u32> = topology.links().map(speed).collect();
    for step in steps {
        let is_near = |one, other| topology.link(one, other).is_some_and(|it| speed(it) >= step);
        let near = |one| (0..topology.gpus()).filter(|other| is_near(one, *other)).map(bit).sum();
        let near: Vec<Bits> = (0..topology.gpus()).map(near).collect();
        for (speed, has_ring) in iter::zip(&mut speeds, find_rings(&near)) {
            *speed = if has_ring { step } else { *speed };
        }
    }
    speeds
}

/// Returns, for every subset of a machine's GPUs, whether its GPUs can be joined in a ring (a Hamiltonian cycle). The argument
/// lists the GPUs that each GPU may be linked to.
///
/// A subset forms a ring if some path starts at its first GPU, visits each of its GPUs once, and ends at a neighbour of the first.
/// The search stores only the GPUs at which such paths can end (Held and Karp, "A dynamic programming approach to sequencing
/// problems", 1962).
fn find_rings(near: &[Bits]) -> Vec<bool> {
    let mut ends: Vec<Bits> = vec![0; 1 << near.len()];
    let mut has_ring = vec![false; ends.len()];
    for set in 1..ends.len() {
        let first = set.trailing_zeros() as usize;
        let others = set as Bits & !bit(first);
        let is_end = |last: &usize| ends[set & !(1 << last)] & near[*last] != 0;
        ends[set] = match others {
            0 => bit(first),
            _ => members(others).filter(is_end).map(bit).sum(),
        };
        has_ring[set] = ends[set] & near[first] != 0;
    }
    has_ring
}

/// Returns a connectivity score for every subset of a machine's GPUs, which says how useful the subset is to future jobs. The score
/// adds two parts:
///
/// - For each job size, the fastest all-reduce possible in the subset, divided by the fastest on the whole machine.
/// - The mean score of the subsets that have one GPU fewer. This favours subsets that stay useful after a GPU is taken.
fn closeness(speeds: &[u32], gpus: u32) -> Vec<u32> {
    const IDEAL: u32 = 1 << 16;
    let mut closeness = vec![0; speeds.len()];
    for size in 2..=gpus {
        let best = best_within(speeds, size);
        let ideal = best[speeds.len() - 1];
        iter::zip(&mut closeness, best).for_each(|(sum, best)| *sum += IDEAL * best / ideal);
    }
    for set in 1..speeds.len() {
        let one_less = members(set as Bits).map(|gpu| closeness[set & !(1 << gpu)]);
        closeness[set] += one_less.sum::<u32>() / set.count_ones();
    }
    closeness
}

/// Returns, for every GPU set, the speed of its fastest ring of `size` GPUs, or 0 if the set is smaller.
fn best_within(speeds: &[u32], size: u32) -> Vec<u32> {
    let mut best = vec![0; speeds.len()];
    for set in 1..speeds.len() {
        let one_less = members(set as Bits).map(|gpu| best[set & !(1 << gpu)]);
        best[set] = match set.count_ones().cmp(&size) {
            Ordering::Less => 0,
            Ordering::Equal => speeds[set],
            Ordering::Greater => one_less.max().unwrap_or(0),
        };
    }
    best
}

/// Selects well-connected GPUs by a greedy search, for machines with too many GPUs to score every subset. Starting from each free
/// GPU in turn, builds a ring by adding the free GPU with the fastest link, and returns the fastest of these rings.
///
/// Among equally fast rings, prefers the one whose starting GPU has the fewest links that are at least as fast as the ring. This
/// leaves larger groups of well-connected GPUs for later jobs.
fn choose_greedily(topology: &Topology, free: Bits, count: u32) -> Option<Bits> {
    let rank = |path: &Vec<usize>| {
        let steps = iter::zip(path, path.iter().cycle().skip(1));
        let slowest = steps.filter_map(|(one, next)| topology.link(*one, *next)).min();
        let as_near = members(free).filter(|gpu| topology.link(path[0], *gpu) >= slowest);
        (Reverse(slowest), as_near.count())
    };
    let paths = members(free).map(|start| nearest_path(topology, free, start, count));
    paths.min_by_key(rank).map(|path| path.into_iter().map(bit).sum())
}

fn nearest_path(topology: &Topology, free: Bits, start: usize, count: u32) -> Vec<usize> {
    let mut left = free & !bit(start);
    let next = |last: &usize| {
        let next = members(left).min_by_key(|gpu| Reverse(topology.link(*last, *gpu)))?;
        left &= !bit(next);
        Some(next)
    };
    iter::successors(Some(start), next).take(count as usize).collect()
}

fn bit(gpu: usize) -> Bits {
    1 << gpu
}

fn members(set: Bits) -> impl Iterator<Item = usize> {
    let nonempty = |set: Bits| Some(set).filter(|set| *set != 0);
    iter::successors(nonempty(set), move |set| nonempty(set & (set - 1)))
        .map(|set| set.trailing_zeros() as usize)
}

fn lowest(set: Bits, count: u32) -> Bits {
    members(set).take(count as usize).map(bit).sum()
}

/// Returns every subset of the given GPUs that has exactly `count` members, in ascending bitmask order.
///
/// Uses Gosper's hack (HAKMEM, item 175), a bit trick that finds the next larger integer with the same number of set bits. Here it
/// is adapted to skip the bits of GPUs that are not in the given set.
fn subsets(all: Bits, count: u32) -> impl Iterator<Item = Bits> {
    let next = move |set: &Bits| {
        let carried = (set | !all).wrapping_add(set & set.wrapping_neg()) & all;
        let next = carried | lowest(all, count - carried.count_ones());
        Some(next).filter(|next| next > set)
    };
    iter::successors(Some(lowest(all, count)), next)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use expect_test::{Expect, expect};

    use super::{Bits, Rings, members, speed};
    use crate::model::{GpuSet, topology::Topology};

    /// Checks the GPUs chosen for each request, `COUNT of FREE` or `COUNT of FREE beside HELD HELD …`. A set is its GPUs' digits.
    #[track_caller]
    fn check(topology: &str, requests: &str, expected: Expect) {
        let rings = Rings::new(&topology.parse().unwrap());
        let set = |digits: &str| digits.bytes().map(|digit| 1 << (digit - b'0')).sum::<Bits>();
        let answer = |request: &str| {
            let words: Vec<&str> = request.split_whitespace().collect();
            let held: Vec<GpuSet> = words.iter().skip(4).map(|it| GpuSet(set(it))).collect();
            let chosen = rings.choose(GpuSet(set(words[2])), &held, words[0].parse().unwrap());
            let shown = chosen.map(|set| set.iter().map(|gpu| gpu.to_string()).collect());
            format!("{request}: {}\n", shown.unwrap_or_else(|| String::from("none")))
        };
        expected.assert_eq(&requests.lines().map(str::trim).map(answer).collect::<String>());
    }

    #[test]
    fn well_connected_gpus_are_kept_together() {
        let two_pairs_and_a_third_far_off =
            "PIX\nNODE NODE\nNODE NODE PIX\nSYS SYS SYS SYS\nSYS SYS SYS SYS PIX";
        let requests = "2 of 012345
            2 of 1245
            1 of 01245
            4 of 012345
            3 of 0245
            1 of 035 beside 12 4
            7 of 012345";
        check(
            two_pairs_and_a_third_far_off,
            requests,
            expect![[r#"
                2 of 012345: 45
                2 of 1245: 45
                1 of 01245: 2
                4 of 012345: 0123
                3 of 0245: 045
                1 of 035 beside 12 4: 5
                7 of 012345: none
            "#]],
        );
    }

    #[test]
    fn uniform_links_select_the_first_gpus() {
        check(
            "NV4\nNV4 NV4\nNV4 NV4 NV4",
            "2 of 123\n4 of 0123\n4 of 012",
            expect![[r#"
            2 of 123: 12
            4 of 0123: 0123
            4 of 012: none
        "#]],
        );
        check(
            "",
            "1 of 0\n1 of 1",
            expect![[r#"
            1 of 0: 0
            1 of 1: none
        "#]],
        );
    }

    #[test]
    fn heuristic_keeps_groups_intact_on_large_machines() {
        let link = |one: usize, other: usize| if one / 4 == other / 4 { "NV4" } else { "SYS" };
        let row = |gpu| (0..gpu).map(|other| link(gpu, other)).collect::<Vec<_>>().join(" ");
        let chart = (1..64).map(row).collect::<Vec<_>>().join("\n");
        let rings = Rings::new(&chart.parse().unwrap());
        let choose = |free, count| rings.choose(GpuSet(free), &[], count).map(|set| set.0);
        assert_eq!(choose(Bits::MAX, 4), Some(0b1111));
        assert_eq!(
            choose(0b1100_1110_1111, 2),
            Some(0b1100_0000_0000),
            "the free pair must be chosen instead of splitting a larger group"
        );
        assert_eq!(choose(Bits::MAX, 64), Some(Bits::MAX));
        assert_eq!(choose(Bits::MAX, 0), Some(0));
    }

    #[test]
    fn chosen_ring_is_optimal_with_irregular_links() {
        let links = "NV2\nPIX NV1\nNV1 SYS NV2\nSYS NV2 PHB NODE\nNV2 SYS SYS NV1 NV1";
        check_optimal(&links.parse().unwrap());
    }

    #[test]
    fn chosen_ring_is_optimal_on_published_topologies() {
        let folder = test_support::root().join("../shared/data/topo");
        let Ok(files) = fs::read_dir(&folder) else {
            return test_support::skip("needs the public GPU topologies");
        };
        for file in files {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            check_optimal(&Topology::from_nvidia_smi(&text).unwrap());
        }
    }

    /// Compares the chosen GPUs with a brute-force search, for every free set and GPU count.
    fn check_optimal(topology: &Topology) {
        let rings = Rings::new(topology);
        let sets = 0..1 << topology.gpus();
        let speeds: Vec<u32> = sets.clone().map(|set| brute_force_speed(topology, set)).collect();
        for free in sets.clone() {
            let mut best = vec![0; free.count_ones() as usize + 1];
            for set in sets.clone().filter(|set| set & !free == 0) {
                let best = &mut best[set.count_ones() as usize];
                *best = speeds[set as usize].max(*best);
            }
            for (count, best) in (0..).zip(best) {
                let set = rings.choose(GpuSet(free), &[], count).unwrap().0;
                assert!(set & !free == 0 && set.count_ones() == count, "{set:b} of {free:b}");
                assert_eq!(speeds[set as usize], best, "{set:b} of {free:b} on\n{topology}");
            }
        }
    }

    fn brute_force_speed(topology: &Topology, set: Bits) -> u32 {
        fn extend(topology: &Topology, first: usize, last: usize, left: Bits) -> u32 {
            let link = |other| topology.link(last, other).map_or(0, speed);
            let through = |next| link(next).min(extend(topology, first, next, left & !(1 << next)));
            members(left).map(through).max().unwrap_or_else(|| link(first))
        }
        members(set).next().map_or(0, |first| extend(topology, first, first, set & !(1 << first)))
    }
}
