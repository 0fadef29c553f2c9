//! Cluster-wide settings: the scheduling policy, user quotas and reservations.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::{Policy, Role, Setting, Settings, Timestamp, UserName, WorkerId, is_default};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    #[serde(default)]
    pub policy: Policy,
    /// Per-user quotas. Unlisted users get the default.
    #[serde(default)]
    pub users: BTreeMap<UserName, UserRule>,
    #[serde(default)]
    pub bookings: BTreeMap<String, Reservation>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: Settings,
    /// The users who were given a role or have lost a token, until they are removed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub known_users: BTreeMap<UserName, KnownUser>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownUser {
    /// The highest role that any credential of the user has. Without one, each token has its own role.
    pub role: Option<Role>,
}

/// One user's GPU quota and fair-share weight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRule {
    /// Maximum number of GPUs allocated to the user, across all queues.
    pub max_gpus: Option<u32>,
    /// The user's fair-share weight, from 1 to 1,000,000.
    pub weight: u32,
}

/// An advance reservation: only the listed users can use the workers during the period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    pub workers: BTreeSet<WorkerId>,
    pub users: BTreeSet<UserName>,
    #[serde(serialize_with = "raw_millis")]
    pub from: Timestamp,
    #[serde(serialize_with = "raw_millis")]
    pub until: Timestamp,
}

/// Serializes a reservation's `from` or `until` as Unix milliseconds, also in CSV. The API's JSON has the same
/// times as RFC 3339 text in `starts_at` and `ends_at`.
fn raw_millis<S: serde::Serializer>(time: &Timestamp, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u64(time.0)
}

/// An admin's change to the cluster's configuration: the scheduling policy, a user's GPU quota, a reservation of workers, or a
/// storage or privacy setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuleChange {
    Policy(Policy),
    User {
        name: UserName,
        rule: UserRule,
    },
    Book {
        name: String,
        booking: Reservation,
    },
    /// Deletes a reservation.
    Unbook {
        name: String,
    },
    /// Changes a storage or privacy setting.
    Set(Setting),
    /// Sets a user's [role](KnownUser::role).
    Role {
        name: UserName,
        role: Role,
    },
}

impl Default for UserRule {
    fn default() -> Self {
        UserRule { max_gpus: None, weight: 1 }
    }
}

impl Rules {
    /// Returns the role that a credential of `user` has now, if it was issued with the role `issued`.
    pub fn present_role(&self, user: &UserName, issued: Role) -> Role {
        self.known_users.get(user).and_then(|it| it.role).map_or(issued, |own| own.min(issued))
    }

    pub fn of_user(&self, user: &UserName) -> UserRule {
        self.users.get(user).cloned().unwrap_or_default()
    }

    /// Checks a new or changed reservation of workers for conflicts with the other reservations. Two conflict if they cover the
    /// same worker at the same time, and the new one has a user that the other does not allow.
    ///
    /// Returns the first conflict as (the other reservation's name, that reservation, the user that it excludes).
    pub fn find_conflict(
        &self,
        name: &str,
        booking: &Reservation,
    ) -> Option<(&str, &Reservation, UserName)> {
        let overlaps = |other: &Reservation| {
            other.from < booking.until
                && booking.from < other.until
                && !other.workers.is_disjoint(&booking.workers)
        };
        let others = self.bookings.iter().filter(|(other, it)| *other != name && overlaps(it));
        let mut conflicts = others.filter_map(|(name, other)| {
            let excluded = booking.users.difference(&other.users).next()?;
            Some((name.as_str(), other, excluded.clone()))
        });
        conflicts.next()
    }

    /// Returns the name and start of the earliest unexpired reservation that excludes `user` from `worker`.
    pub fn reserved_from(
        &self,
        worker: WorkerId,
        user: &UserName,
        now: Timestamp,
    ) -> Option<(&str, Timestamp)> {
        let excludes = |booking: &Reservation| {
            booking.until > now
                && booking.workers.contains(&worker)
                && !booking.users.contains(user)
        };
        let reserved = self.bookings.iter().filter(|(_, booking)| excludes(booking));
        reserved.map(|(name, booking)| (name.as_str(), booking.from)).min_by_key(|(_, from)| *from)
    }
}
