//! What operators lay down for the whole cluster.

use crate::model::{
    Millis, Policy, Reservation, RuleChange, Rules, Timestamp, UserName, UserRule, WorkerId,
};
use crate::rpc::{
    convert::{Malformed, required, same_variants},
    proto::{
        self,
        rule_change::{Book, Kind, User},
    },
};

same_variants!(QueueOrder, "policy.order", [Fifo, Priority, Drf, Srsf, Las]);
same_variants!(
    PlacementRule,
    "policy.placement",
    [FirstFit, BestFit, BinPack, Spread, MemoryAware, TopologyAware, Fragmentation]
);

const MAX_WEIGHT: u32 = 1_000_000;

impl From<Policy> for proto::Policy {
    fn from(policy: Policy) -> Self {
        proto::Policy {
            order: proto::QueueOrder::from(policy.order).into(),
            placement: proto::PlacementRule::from(policy.placement).into(),
            ageing_ms: policy.ageing.map(|length| length.0),
            preemptions: policy.preemptions,
        }
    }
}

impl TryFrom<proto::Policy> for Policy {
    type Error = Malformed;

    fn try_from(policy: proto::Policy) -> Result<Self, Malformed> {
        Ok(Policy {
            order: proto::QueueOrder::decode(policy.order)?,
            placement: proto::PlacementRule::decode(policy.placement)?,
            ageing: policy.ageing_ms.map(Millis),
            preemptions: policy.preemptions,
        })
    }
}

impl From<&RuleChange> for proto::RuleChange {
    fn from(change: &RuleChange) -> Self {
        let kind = match change {
            RuleChange::Policy(policy) => Kind::Policy((*policy).into()),
            RuleChange::User { name, rule } => Kind::User(user(name, rule)),
            RuleChange::Book { name, booking } => Kind::Book(book(name, booking)),
            RuleChange::Unbook { name } => Kind::Unbook(name.clone()),
        };
        proto::RuleChange { kind: Some(kind) }
    }
}

impl From<RuleChange> for proto::RuleChange {
    fn from(change: RuleChange) -> Self {
        (&change).into()
    }
}

impl TryFrom<proto::RuleChange> for RuleChange {
    type Error = Malformed;

    fn try_from(change: proto::RuleChange) -> Result<Self, Malformed> {
        Ok(match change.kind.ok_or(Malformed::Missing("rule_change"))? {
            Kind::Policy(policy) => RuleChange::Policy(policy.try_into()?),
            Kind::User(user) => {
                let (name, rule) = read_user(user)?;
                RuleChange::User { name, rule }
            }
            Kind::Book(book) => {
                let (name, booking) = read_book(book)?;
                RuleChange::Book { name, booking }
            }
            Kind::Unbook(name) => RuleChange::Unbook { name },
        })
    }
}

impl From<Rules> for proto::Rules {
    fn from(rules: Rules) -> Self {
        proto::Rules {
            policy: Some(rules.policy.into()),
            users: rules.users.iter().map(|(name, rule)| user(name, rule)).collect(),
            bookings: rules.bookings.iter().map(|(name, booking)| book(name, booking)).collect(),
        }
    }
}

impl TryFrom<proto::Rules> for Rules {
    type Error = Malformed;

    fn try_from(rules: proto::Rules) -> Result<Self, Malformed> {
        Ok(Rules {
            policy: required(rules.policy, "rules.policy")?,
            users: rules.users.into_iter().map(read_user).collect::<Result<_, _>>()?,
            bookings: rules.bookings.into_iter().map(read_book).collect::<Result<_, _>>()?,
        })
    }
}

fn user(name: &UserName, rule: &UserRule) -> User {
    User { name: name.to_string(), max_gpus: rule.max_gpus, weight: rule.weight }
}

fn read_user(user: User) -> Result<(UserName, UserRule), Malformed> {
    if user.name.is_empty() {
        return Err(Malformed::Missing("user.name"));
    }
    if !(1..=MAX_WEIGHT).contains(&user.weight) {
        let problem = "not within 1 to 1,000,000";
        return Err(Malformed::Invalid { field: "user.weight", problem });
    }
    let rule = UserRule { max_gpus: user.max_gpus, weight: user.weight };
    Ok((UserName::new(user.name), rule))
}

fn book(name: &str, booking: &Reservation) -> Book {
    Book {
        name: name.to_owned(),
        workers: booking.workers.iter().map(|id| id.0).collect(),
        users: booking.users.iter().map(UserName::to_string).collect(),
        from_ms: booking.from.0,
        until_ms: booking.until.0,
    }
}

fn read_book(book: Book) -> Result<(String, Reservation), Malformed> {
    if book.name.is_empty() {
        return Err(Malformed::Missing("book.name"));
    }
    let booking = Reservation {
        workers: book.workers.into_iter().map(WorkerId).collect(),
        users: book.users.into_iter().map(UserName::new).collect(),
        from: Timestamp(book.from_ms),
        until: Timestamp(book.until_ms),
    };
    Ok((book.name, booking))
}
