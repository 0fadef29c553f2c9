//! Protobuf conversions for the scheduling policy and the fair-share ranking of queues and users.

use super::wire::{Malformed, Wire};
use crate::rpc::proto;
use drigs_core::model::{Policy, QueueOrder, Standing, Standings};

convert!(
    Policy,
    proto::Policy,
    |Policy { order, placement, ageing, preemptions, half_life }| proto::Policy {
        order: encode_order(*order).into(),
        fair_share: *order == QueueOrder::FairShare,
        placement: placement.to_proto(),
        ageing_ms: ageing.to_proto(),
        preemptions: *preemptions,
        half_life_ms: half_life.to_proto(),
    },
    |policy, field| Ok(Policy {
        order: if policy.fair_share { QueueOrder::FairShare } else { decode_order(policy.order)? },
        placement: Wire::from_proto(policy.placement, "policy.placement")?,
        ageing: Wire::from_proto(policy.ageing_ms, field)?,
        preemptions: policy.preemptions,
        half_life: Wire::from_proto(policy.half_life_ms, field)?,
    })
);
message!(Standings <=> Standings { active, half_life: half_life_ms, queues, users });
message!(Standing <=> Standing {
    queue, user, rank, weight, waiting_jobs,
    target: target_millionths,
    usage: usage_millionths,
    gpu_hours: gpu_ms,
    cpu_hours: cpu_ms,
    memory_gib_hours: memory_gib_ms,
});

/// Encodes the order in which the scheduling policy starts jobs. Older clients do not know `fair-share`, so it is sent as the
/// closest order that they know, `drf` (dominant resource fairness). A separate flag in the policy message tells newer clients that
/// it is really `fair-share`.
fn encode_order(order: QueueOrder) -> proto::QueueOrder {
    match order {
        QueueOrder::Fifo => proto::QueueOrder::Fifo,
        QueueOrder::Priority => proto::QueueOrder::Priority,
        QueueOrder::Drf | QueueOrder::FairShare => proto::QueueOrder::Drf,
        QueueOrder::Srsf => proto::QueueOrder::Srsf,
        QueueOrder::Las => proto::QueueOrder::Las,
    }
}

fn decode_order(value: i32) -> Result<QueueOrder, Malformed> {
    let field = "policy.order";
    match proto::QueueOrder::try_from(value) {
        Ok(proto::QueueOrder::Fifo) => Ok(QueueOrder::Fifo),
        Ok(proto::QueueOrder::Priority) => Ok(QueueOrder::Priority),
        Ok(proto::QueueOrder::Drf) => Ok(QueueOrder::Drf),
        Ok(proto::QueueOrder::Srsf) => Ok(QueueOrder::Srsf),
        Ok(proto::QueueOrder::Las) => Ok(QueueOrder::Las),
        Ok(proto::QueueOrder::Unspecified) => Err(Malformed::Missing(field)),
        Err(_) => Err(Malformed::UnknownValue { field, value }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::RuleChange;

    #[test]
    fn older_clients_see_drf_and_older_controllers_see_an_unknown_change() {
        for order in QueueOrder::ALL {
            let change = RuleChange::Policy(Policy { order, ..Policy::default() });
            let sent: proto::RuleChange = change.to_proto();
            match &sent.kind {
                Some(proto::rule_change::Kind::FairSharePolicy(policy)) => {
                    assert_eq!(
                        (order, policy.order()),
                        (QueueOrder::FairShare, proto::QueueOrder::Drf)
                    );
                }
                _ => assert_ne!(order, QueueOrder::FairShare),
            }
            assert_eq!(RuleChange::from_proto(sent, "change").unwrap(), change);
        }
    }
}
