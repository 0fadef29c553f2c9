//! Rules that select packets and drop, delay or duplicate them.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::Ipv4Addr,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::packet::{Flow, Packet};

/// Applies an effect to packets from any address in `from` to any in `to`.
#[derive(Clone, Debug)]
pub struct Rule {
    pub from: BTreeSet<Ipv4Addr>,
    pub to: BTreeSet<Ipv4Addr>,
    /// Restricts the rule to packets to or from this port.
    pub port: Option<u16>,
    pub effect: Effect,
}

#[derive(Clone, Debug)]
pub enum Effect {
    Drop,
    /// Each packet is dropped with this probability.
    Lose(f64),
    /// Delays every packet by a random time in this range, preserving order.
    Delay {
        min: Duration,
        max: Duration,
    },
    /// With probability `chance`, sends a second copy up to `max_delay` later.
    Duplicate {
        chance: f64,
        max_delay: Duration,
    },
    /// With probability `chance`, delays a packet by up to `max_delay`, so that others overtake it.
    Reorder {
        chance: f64,
        max_delay: Duration,
    },
    /// Drops the packets of existing connections. New connections work.
    DropExisting,
}

/// The active rules. Clones share them.
#[derive(Clone, Default)]
pub struct Rules {
    active: Arc<RwLock<BTreeMap<u64, Active>>>,
    next: Arc<AtomicU64>,
}

struct Active {
    rule: Rule,
    hits: Arc<AtomicU64>,
    /// Connections opened after the rule was added, for [`Effect::DropExisting`].
    new_connections: RwLock<HashSet<Flow>>,
}

/// Keeps a set of rules active until it is dropped.
pub struct RuleGuard {
    rules: Rules,
    ids: Vec<u64>,
    hits: Vec<Arc<AtomicU64>>,
}

/// The delivery time of each copy of a packet. Empty if the packet is dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub copies: Vec<Instant>,
}

/// The RNG and ordering state of one direction between two hosts.
pub struct Direction {
    rng: SmallRng,
    /// Delivery time of the latest in-order packet.
    last: Instant,
}

impl Rules {
    pub fn add(&self, rules: impl IntoIterator<Item = Rule>) -> RuleGuard {
        let mut active = self.active.write().unwrap_or_else(PoisonError::into_inner);
        let mut guard = RuleGuard { rules: self.clone(), ids: Vec::new(), hits: Vec::new() };
        for rule in rules {
            let id = self.next.fetch_add(1, Ordering::Relaxed);
            let hits = Arc::new(AtomicU64::new(0));
            guard.ids.push(id);
            guard.hits.push(hits.clone());
            active.insert(id, Active { rule, hits, new_connections: RwLock::default() });
        }
        guard
    }

    pub fn decide(&self, packet: Packet, direction: &mut Direction, now: Instant) -> Delivery {
        let mut due = now;
        let mut in_order = true;
        let mut second = None;
        let active = self.active.read().unwrap_or_else(PoisonError::into_inner);
        for it in active.values().filter(|it| it.rule.matches(packet.flow)) {
            let rng = &mut direction.rng;
            let touched = match it.rule.effect {
                Effect::Drop => {
                    it.count();
                    return Delivery { copies: Vec::new() };
                }
                Effect::Lose(chance) => {
                    if rng.random_bool(chance) {
                        it.count();
                        return Delivery { copies: Vec::new() };
                    }
                    false
                }
                Effect::Delay { min, max } => {
                    due += rng.random_range(min..=max);
                    true
                }
                Effect::Duplicate { chance, max_delay } => {
                    let twice = rng.random_bool(chance);
                    if twice {
                        second = Some(rng.random_range(Duration::ZERO..=max_delay));
                    }
                    twice
                }
                Effect::Reorder { chance, max_delay } => {
                    let overtaken = rng.random_bool(chance);
                    if overtaken {
                        due += rng.random_range(Duration::ZERO..=max_delay);
                        in_order = false;
                    }
                    overtaken
                }
                Effect::DropExisting => {
                    if !it.is_new_connection(packet) {
                        it.count();
                        return Delivery { copies: Vec::new() };
                    }
                    false
                }
            };
            if touched {
                it.count();
            }
        }
        if in_order {
            due = due.max(direction.last);
            direction.last = due;
        }
        let copies = std::iter::once(due).chain(second.map(|max_delay| due + max_delay));
        Delivery { copies: copies.collect() }
    }
}

impl Rule {
    fn matches(&self, flow: Flow) -> bool {
        self.from.contains(&flow.from.0)
            && self.to.contains(&flow.to.0)
            && self.port.is_none_or(|port| flow.to.1 == port || flow.from.1 == port)
    }
}

impl Active {
    fn count(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }

    fn is_new_connection(&self, packet: Packet) -> bool {
        let connection = packet.flow.connection();
        if packet.opens {
            self.new_connections.write().unwrap_or_else(PoisonError::into_inner).insert(connection);
        }
        self.new_connections.read().unwrap_or_else(PoisonError::into_inner).contains(&connection)
    }
}

impl RuleGuard {
    /// Returns the number of packets affected so far.
    pub fn hits(&self) -> u64 {
        self.hits.iter().map(|hits| hits.load(Ordering::Relaxed)).sum()
    }
}

impl Drop for RuleGuard {
    fn drop(&mut self) {
        let mut active = self.rules.active.write().unwrap_or_else(PoisonError::into_inner);
        active.retain(|id, _| !self.ids.contains(id));
    }
}

impl Direction {
    pub fn new(seed: u64, from: Ipv4Addr, to: Ipv4Addr) -> Self {
        let pair = u64::from(from.octets()[3]) << 8 | u64::from(to.octets()[3]);
        let rng = SmallRng::seed_from_u64(seed ^ pair.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Direction { rng, last: Instant::now() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
    const TWO: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);

    fn rule(effect: Effect) -> Rule {
        Rule { from: [ONE].into(), to: [TWO].into(), port: None, effect }
    }

    fn packet(from: Ipv4Addr, to: Ipv4Addr, opens: bool) -> Packet {
        Packet { flow: Flow { from: (from, 4000), to: (to, 7070) }, opens }
    }

    /// Sends 1,000 packets. Returns the number of copies delivered and the longest delay.
    fn send(rules: &Rules, from: Ipv4Addr, to: Ipv4Addr) -> (usize, Duration) {
        let mut direction = Direction::new(1, from, to);
        let now = Instant::now();
        let deliveries: Vec<Delivery> =
            (0..1000).map(|_| rules.decide(packet(from, to, false), &mut direction, now)).collect();
        let copies: Vec<Instant> =
            deliveries.into_iter().flat_map(|delivery| delivery.copies).collect();
        let latest = copies.iter().max().map_or(Duration::ZERO, |at| *at - now);
        (copies.len(), latest)
    }

    #[test]
    fn drop_rule_cuts_one_direction_until_removed() {
        let rules = Rules::default();
        let cut = rules.add([rule(Effect::Drop)]);
        assert_eq!(send(&rules, ONE, TWO).0, 0);
        assert_eq!(send(&rules, TWO, ONE).0, 1000, "the other way is open");
        assert_eq!(cut.hits(), 1000);
        drop(cut);
        assert_eq!(send(&rules, ONE, TWO).0, 1000);
    }

    #[test]
    fn loss_and_duplication_are_counted() {
        let rules = Rules::default();
        let loss = rules.add([rule(Effect::Lose(0.2))]);
        let (arrived, _) = send(&rules, ONE, TWO);
        assert!((700..900).contains(&arrived), "{arrived} arrived");
        assert_eq!(loss.hits(), 1000 - arrived as u64);
        assert_eq!(send(&rules, ONE, TWO).0, arrived, "the same seed drops the same packets");
        drop(loss);
        let max_delay = Duration::from_millis(5);
        let twice = rules.add([rule(Effect::Duplicate { chance: 0.2, max_delay })]);
        let (arrived, _) = send(&rules, ONE, TWO);
        assert_eq!(arrived as u64, 1000 + twice.hits());
    }

    #[test]
    fn delay_preserves_order_and_reorder_does_not() {
        let rules = Rules::default();
        let (min, max) = (Duration::from_millis(10), Duration::from_millis(50));
        let slow = rules.add([rule(Effect::Delay { min, max })]);
        let mut direction = Direction::new(1, ONE, TWO);
        let now = Instant::now();
        let mut due = || rules.decide(packet(ONE, TWO, false), &mut direction, now).copies[0];
        let dues: Vec<Instant> = (0..100).map(|_| due()).collect();
        assert!(dues.is_sorted());
        assert!(dues.iter().all(|at| *at >= now + min && *at <= now + max));
        drop(slow);
        let reorder = Effect::Reorder { chance: 0.5, max_delay: max };
        let reordering = rules.add([rule(reorder)]);
        let mut direction = Direction::new(1, ONE, TWO);
        let mut due = || rules.decide(packet(ONE, TWO, false), &mut direction, now).copies[0];
        let dues: Vec<Instant> = (0..100).map(|_| due()).collect();
        assert!(!dues.is_sorted());
        assert!(reordering.hits() > 20);
    }

    #[test]
    fn drop_existing_spares_new_connections() {
        let rules = Rules::default();
        let forgotten = rules.add([rule(Effect::DropExisting)]);
        let mut direction = Direction::new(1, ONE, TWO);
        let now = Instant::now();
        let mut lives =
            |opens| !rules.decide(packet(ONE, TWO, opens), &mut direction, now).copies.is_empty();
        assert!(!lives(false));
        assert!(lives(true));
        assert!(lives(false), "the connection now counts as new");
        assert_eq!(forgotten.hits(), 1);
    }

    #[test]
    fn a_port_is_blocked_both_ways_and_others_are_not() {
        let rules = Rules::default();
        let other = Rule { port: Some(8000), ..rule(Effect::Drop) };
        let _open = rules.add([other]);
        assert_eq!(send(&rules, ONE, TWO).0, 1000);
        let answers = Rule { port: Some(4000), ..rule(Effect::Drop) };
        let _shut = rules.add([answers]);
        assert_eq!(send(&rules, ONE, TWO).0, 0);
    }
}
