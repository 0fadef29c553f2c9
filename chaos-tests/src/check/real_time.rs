//! Checks that log order respects real time: a call comes after every call that returned before it started.

use std::collections::BTreeMap;

use super::{Facts, Fault, Least, record::Call};
use crate::history::{Micros, Node, Position};

const NAME: &str = "real time";

pub fn check(facts: &Facts, _: &Least) -> Vec<Fault> {
    let mut faults = linear(facts);
    faults.extend(future(facts));
    faults.extend(backward(facts));
    faults
}

/// Checks that a write comes after every position seen before it started, and that a linearizable read is no older.
fn linear(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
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
            if last.is_none_or(|(most, _)| (most.term, most.index) < (at.term, at.index)) {
                last = Some((at, before));
            }
        }
        let (Some((most, before)), Some((_, at, _))) = (last, call.done()) else { continue };
        let is_behind = if call.is_read() { at.index >= most.index } else { at.index > most.index };
        if !call.is_stale_read() && !is_behind {
            let what = format!(
                "entry {} was already visible, but a later call returned entry {}",
                most.index, at.index
            );
            faults.push(Fault::new(NAME, what).with(before.show()).with(call.show()));
        }
        if at.term < most.term && !call.is_stale_read() {
            let what = format!(
                "term {} was already visible, but a later call returned term {}",
                most.term, at.term
            );
            faults.push(Fault::new(NAME, what).with(before.show()).with(call.show()));
        }
    }
    faults
}

/// Checks that no response includes a command that had not been requested yet.
fn future(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
    for call in &facts.calls {
        let Some((at, position, _)) = call.done() else { continue };
        let earliest = facts.bounds.earliest(position.index);
        if at < earliest {
            let what = format!(
                "entry {} was visible at {at}, before it was requested at {earliest}",
                position.index
            );
            faults.push(Fault::new(NAME, what).with(call.show()));
        }
    }
    faults
}

/// Checks that stale reads on one replica are monotonic, except across a fault: a restarted replica may lag at first.
fn backward(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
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
        if let Some((since, most, first)) = done.max_by_key(|(_, position, _)| position.index)
            && most.index > position.index
            && !was_struck(facts, *since, at)
        {
            let what = format!(
                "controller {} went back from {} to {}",
                position.node, most.index, position.index
            );
            faults.push(Fault::new(NAME, what).with(first.show()).with(call.show()));
        }
        earlier.push((at, position, call));
    }
    faults
}

fn was_struck(facts: &Facts, from: Micros, to: Micros) -> bool {
    facts.strikes.iter().any(|it| it.at <= to && it.healed.is_none_or(|healed| healed >= from))
}
