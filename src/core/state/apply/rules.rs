//! Commands that change the policy, user quotas and reservations.

use crate::level::ATOMIC_UNBOOK;
use crate::model::{RuleChange, Setting};
use crate::state::{Event, Outcome, Rejection, State};

impl State {
    pub(super) fn change_rules(&mut self, change: RuleChange) -> Outcome {
        let now = self.now();
        if let RuleChange::Book { booking, .. } = &change {
            if booking.until <= now || booking.until <= booking.from {
                return Err(Rejection::BookingInThePast);
            }
            if let Some(unknown) = booking.workers.iter().find(|id| !self.workers.contains(id)) {
                return Err(Rejection::UnknownWorker(*unknown));
            }
        }
        if let RuleChange::Unbook { name } = &change
            && self.counters.feature_level >= ATOMIC_UNBOOK
            && self.rules().bookings.get(name).is_none_or(|booking| booking.until <= now)
        {
            return Err(Rejection::UnknownBooking(name.clone()));
        }
        if let RuleChange::Policy(policy) = &change {
            self.prepare_half_life(policy.half_life());
        }
        let rules = &mut self.counters.rules;
        // Drop expired reservations.
        rules.bookings.retain(|_, booking| booking.until > now);
        match change {
            RuleChange::Policy(policy) => rules.policy = policy,
            RuleChange::User { name, rule } => drop(rules.users.insert(name, rule)),
            RuleChange::Book { name, booking } => drop(rules.bookings.insert(name, booking)),
            RuleChange::Unbook { name } if rules.bookings.remove(&name).is_none() => {
                return Err(Rejection::UnknownBooking(name));
            }
            RuleChange::Unbook { .. } => {}
            RuleChange::Role { name, role } => {
                rules.known_users.entry(name).or_default().role = Some(role);
            }
            RuleChange::Set(Setting::ReleaseModel(name)) => {
                drop(self.counters.model_owners.remove(&name))
            }
            RuleChange::Set(setting) => rules.settings.set(setting),
        }
        Ok(vec![Event::RulesChanged])
    }
}
