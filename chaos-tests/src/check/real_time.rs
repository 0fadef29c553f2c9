//! Checks that log order respects real time: a call comes after every call that returned before it started.

use std::collections::BTreeMap;

use super::{
    facts::{Facts, Minimums, Violation},
    record::Call,
};
use crate::history::{Micros, Node, Position};

const NAME: &str = "real time";

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = check_order(facts);
    violations.extend(check_causality(facts));
    violations.extend(check_monotonic_reads(facts));
    violations
}

/// Checks that a write comes after every position seen before it started, and that a linearizable read is no older.
fn check_order(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut returns: Vec<(Micros, Position, &Call)> = facts
        .calls
        .iter()
        .filter_map(|call| call.done().map(|(at, position, _)| (at, position, call)))
        .collect();
    returns.sort_by_key(|(at, ..)| *at);
    let mut calls: Vec<&Call> = facts.calls.iter().filter(|call| call.done().is_some()).collect();
    calls.sort_by_key(|call| call.invoked);
    let mut returns = returns.into_iter().peekable();
    let mut last: Option<(Position, &Call)> = None;
    for call in calls {
        while let Some((_, at, before)) = returns.next_if(|(at, ..)| *at < call.invoked) {
            if last.is_none_or(|(max, _)| (max.term, max.index) < (at.term, at.index)) {
                last = Some((at, before));
            }
        }
        let (Some((max, before)), Some((_, at, _))) = (last, call.done()) else { continue };
        let is_ordered = if call.is_read() { at.index >= max.index } else { at.index > max.index };
        if !call.is_stale_read() && !is_ordered {
            let message = format!(
                "entry {} was already visible, but a later call returned entry {}",
                max.index, at.index
            );
            violations.push(Violation::new(NAME, message).with(before.show()).with(call.show()));
        }
        if at.term < max.term && !call.is_stale_read() {
            let message = format!(
                "term {} was already visible, but a later call returned term {}",
                max.term, at.term
            );
            violations.push(Violation::new(NAME, message).with(before.show()).with(call.show()));
        }
    }
    violations
}

/// Checks that no response includes a command that had not been requested yet.
fn check_causality(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    for call in &facts.calls {
        let Some((at, position, _)) = call.done() else { continue };
        let earliest = facts.bounds.earliest(position.index);
        if at < earliest {
            let message = format!(
                "entry {} was visible at {at}, before it was requested at {earliest}",
                position.index
            );
            violations.push(Violation::new(NAME, message).with(call.show()));
        }
    }
    violations
}

/// Checks that stale reads on one replica are monotonic, except across a fault: a restarted replica may lag at first.
fn check_monotonic_reads(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut reads: Vec<(Micros, Position, &Call)> = facts
        .calls
        .iter()
        .filter(|call| call.is_stale_read())
        .filter_map(|call| call.done().map(|(at, position, _)| (at, position, call)))
        .collect();
    reads.sort_by_key(|(.., call)| call.invoked);
    let mut before: BTreeMap<Node, Vec<(Micros, Position, &Call)>> = BTreeMap::new();
    for (at, position, call) in reads {
        let earlier = before.entry(position.node).or_default();
        let done = earlier.iter().filter(|(returned, ..)| *returned < call.invoked);
        if let Some((since, max, first)) = done.max_by_key(|(_, position, _)| position.index)
            && max.index > position.index
            && !had_fault(facts, *since, at)
        {
            let message = format!(
                "controller {} went back from {} to {}",
                position.node, max.index, position.index
            );
            violations.push(Violation::new(NAME, message).with(first.show()).with(call.show()));
        }
        earlier.push((at, position, call));
    }
    violations
}

fn had_fault(facts: &Facts, from: Micros, to: Micros) -> bool {
    facts.injections.iter().any(|it| it.at <= to && it.healed.is_none_or(|healed| healed >= from))
}
