//! Delta encoding of a worker's assignments: the list of attempts that the leader wants it to run. The list is sent often and
//! changes little.
//!
//! Each assignment is sent in full once. Later messages carry only its attempt ID and what can change: whether it must stop,
//! whether it is still queued on the worker, and the progress of its nodes. The encoder and decoder keep their state for one gRPC
//! stream, so a new stream starts with full assignments again.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message as _;

use crate::rpc::{
    convert::{
        checks::is_set,
        wire::{Malformed, Wire},
    },
    proto::{self, controller_message::Kind},
    session::ControllerMessage,
    transport::MESSAGE_LIMIT,
};
use drigs_core::model::{
    Assignment, AssignmentStamp, Assignments, AttemptId, Collect as _, CommonProgress, JobId,
    JobSpec, Master, Millis, Sweep, UserName,
};

/// Maximum size of an encoded spec in bytes, which leaves room for the rest of its message.
const MAX_SPEC: usize = MESSAGE_LIMIT - 1024;

/// Encodes the leader's messages to one worker. It remembers the assignments and job specs already sent, to avoid repeating them.
#[derive(Debug, Default)]
pub struct Encoder {
    /// The attempts that the worker was last told to run.
    sent: BTreeMap<AttemptId, Cached>,
    /// The job specs already sent to the worker. Each has a number, which later messages use instead of repeating the spec.
    specs: BTreeMap<JobId, (u64, Arc<JobSpec>)>,
    last_number: u64,
}

/// Decodes the leader's messages on a worker. It remembers earlier assignments and job specs, which the leader does not repeat.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The attempts that the leader last told this worker to run.
    received: BTreeMap<AttemptId, Cached>,
    /// A cache of the job specs received from the leader. The leader sends each spec once with a number, which is the key here, and
    /// assignments then refer to the spec by that number. A spec is dropped when a list of assignments arrives that does not use
    /// it.
    specs: BTreeMap<u64, (Arc<JobSpec>, Option<UserName>)>,
}

/// An [assignment](drigs_core::model::Assignment) that was already sent in full. Both ends keep it, so that later messages can
/// refer to it by id.
#[derive(Debug)]
struct Cached {
    order: Assignment,
    spec: u64,
}

impl Encoder {
    /// Encodes `message` as one or more protobuf messages, which must be sent in order.
    pub fn encode(&mut self, message: ControllerMessage) -> Vec<proto::ControllerMessage> {
        let kind = match message {
            ControllerMessage::Welcome(welcome) => Kind::Welcome(welcome.to_proto()),
            ControllerMessage::Redirect { leader } => Kind::Redirect(proto::Redirect { leader }),
            ControllerMessage::Refused { reason, retry } => {
                Kind::Refused(proto::Refused { reason, retry })
            }
            ControllerMessage::OpenLog { stream, request } => {
                Kind::OpenLog((stream, request).to_proto())
            }
            ControllerMessage::DeletedJobs(jobs) => Kind::DeletedJobs(jobs.to_proto()),
            ControllerMessage::HandOver(attempt) => Kind::HandOver(attempt.to_proto()),
            ControllerMessage::CheckPaths(query) => Kind::CheckPaths(query.to_proto()),
            ControllerMessage::Orders { answers, orders } => return self.orders(answers, orders),
        };
        vec![proto::ControllerMessage { kind: Some(kind) }]
    }

    fn orders(&mut self, answers: u64, orders: Assignments) -> Vec<proto::ControllerMessage> {
        let mut messages = Vec::new();
        let mut previous = std::mem::take(&mut self.sent);
        let mut wire = Vec::with_capacity(orders.orders.len());
        for order in orders.orders {
            let cached =
                previous.remove(&order.attempt).filter(|sent| same_body(&sent.order, &order));
            let (spec, body) = match cached {
                Some(sent) => (sent.spec, None),
                None => {
                    let spec = self.spec_number(&order, &mut messages);
                    (spec, Some(body(&order, spec)))
                }
            };
            wire.push(proto::Order {
                attempt: order.attempt.to_proto(),
                stop: order.stop.to_proto(),
                prefetched: order.prefetched,
                body,
                common: order.common.to_proto(),
            });
            self.sent.insert(order.attempt, Cached { order, spec });
        }
        self.forget_unused_specs();
        messages.push(Kind::Orders(proto::Orders {
            answers,
            term: orders.stamp.term,
            index: orders.stamp.index,
            lease_ms: orders.lease.0,
            orders: wire,
            renewal: orders.renewal.to_proto(),
        }));
        messages.into_iter().map(|kind| proto::ControllerMessage { kind: Some(kind) }).collect()
    }

    /// Returns the number that stands for a job's spec in messages to this worker. If the worker does not have the spec yet,
    /// gives it a new number and appends it to the outgoing `messages`.
    fn spec_number(&mut self, order: &Assignment, messages: &mut Vec<Kind>) -> u64 {
        let job = order.attempt.task.job;
        if let Some((number, spec)) = self.specs.get(&job)
            && same_spec(spec, &order.spec)
        {
            return *number;
        }
        self.last_number += 1;
        let number = self.last_number;
        let user = order.user.as_ref().map(ToString::to_string);
        messages.push(Kind::Spec(proto::SharedSpec {
            number,
            spec: Some(encode_spec(&order.spec)),
            user,
        }));
        self.specs.insert(job, (number, order.spec.clone()));
        number
    }

    /// Evicts the cached job specs that the latest assignments do not use. The worker's decoder evicts the same specs.
    fn forget_unused_specs(&mut self) {
        let used = self.sent.values().map(|sent| sent.spec).into_set();
        self.specs.retain(|_, (number, _)| used.contains(number));
    }
}

/// Encodes a job's spec for a worker. Releases accepted jobs that exceed the message limit, or whose sweep would exhaust an old
/// worker's memory. Such a job cannot run, so its command is replaced by one that says so and fails.
fn encode_spec(spec: &JobSpec) -> proto::JobSpec {
    let encoded: proto::JobSpec = spec.to_proto();
    let command = spec.sweep.iter().flat_map(|sweep| sweep.longest_command(&spec.command));
    if encoded.encoded_len() <= MAX_SPEC
        && command.map(|word| word.len()).sum::<usize>() <= Sweep::MAX_COMMAND
    {
        return encoded;
    }
    let script = "echo 'drigs: the job is too large to run; submit it again to see which limit it exceeds' >&2; exit 125";
    let command = ["/bin/sh", "-c", script].map(String::from).into();
    JobSpec { command, ..JobSpec::default() }.to_proto()
}

fn same_body(one: &Assignment, other: &Assignment) -> bool {
    one.slice == other.slice
        && same_spec(&one.spec, &other.spec)
        && (one.lost_after, one.run_lease) == (other.lost_after, other.run_lease)
        && (one.idle_gpus, &one.node_list) == (other.idle_gpus, &other.node_list)
        && (one.node, one.nodes, one.world_size) == (other.node, other.nodes, other.world_size)
        && (one.begun, &one.master) == (other.begun, &other.master)
        && (one.is_coordinated, &one.needed_room) == (other.is_coordinated, &other.needed_room)
}

fn same_spec(one: &Arc<JobSpec>, other: &Arc<JobSpec>) -> bool {
    Arc::ptr_eq(one, other) || one == other
}

fn body(order: &Assignment, spec: u64) -> proto::OrderBody {
    proto::OrderBody {
        slice: order.slice.to_proto(),
        spec,
        lost_after: order.lost_after.to_proto(),
        run_lease_ms: order.run_lease.to_proto(),
        node: order.node,
        nodes: order.nodes,
        world_size: order.world_size,
        begun: order.begun,
        master: order.master.to_proto(),
        idle_gpus: order.idle_gpus.to_proto(),
        node_list: order.node_list.to_proto(),
        read_ahead: order.read_ahead.to_proto(),
        is_coordinated: order.is_coordinated,
        needed_room: order.needed_room.to_proto(),
    }
}

message!(CommonProgress <=> CommonProgress { progress, elapsed: elapsed_ms });
message!(Master <=> Master in "order.master." { address, port });

impl Decoder {
    /// Decodes one message from the leader. Returns `None` if it only carries a job spec, which is cached for later messages.
    ///
    /// # Errors
    /// The message is malformed. The caller must close the stream, because later messages may depend on this one.
    pub fn decode(
        &mut self,
        message: proto::ControllerMessage,
    ) -> Result<Option<ControllerMessage>, Malformed> {
        Ok(Some(match message.kind.ok_or(Malformed::Missing("controller_message.kind"))? {
            Kind::Welcome(welcome) => {
                ControllerMessage::Welcome(Wire::from_proto(welcome, "welcome")?)
            }
            Kind::Redirect(proto::Redirect { leader }) => ControllerMessage::Redirect { leader },
            Kind::Refused(proto::Refused { reason, retry }) => {
                ControllerMessage::Refused { reason, retry }
            }
            Kind::OpenLog(open) => {
                let (stream, request) = Wire::from_proto(open, "open_log")?;
                ControllerMessage::OpenLog { stream, request }
            }
            Kind::DeletedJobs(jobs) => {
                ControllerMessage::DeletedJobs(Wire::from_proto(jobs, "deleted_jobs")?)
            }
            Kind::HandOver(id) => ControllerMessage::HandOver(Wire::from_proto(id, "hand_over")?),
            Kind::CheckPaths(query) => {
                ControllerMessage::CheckPaths(Wire::from_proto(query, "check_paths")?)
            }
            Kind::Spec(proto::SharedSpec { number, spec, user }) => {
                let spec: JobSpec = Wire::from_proto(spec, "shared_spec.spec")?;
                self.specs.insert(number, (Arc::new(spec), user.map(UserName::new)));
                return Ok(None);
            }
            Kind::Orders(orders) => self.orders(orders)?,
        }))
    }

    fn orders(&mut self, wire: proto::Orders) -> Result<ControllerMessage, Malformed> {
        let mut previous = std::mem::take(&mut self.received);
        let mut orders = Vec::with_capacity(wire.orders.len());
        for order in wire.orders {
            let cached = self.order(order, &mut previous)?;
            orders.push(cached.order.clone());
            self.received.insert(cached.order.attempt, cached);
        }
        let used = self.received.values().map(|cached| cached.spec).into_set();
        self.specs.retain(|number, _| used.contains(number));
        let stamp = AssignmentStamp { term: wire.term, index: wire.index };
        // A lease of zero would stop every job at once.
        let lease = is_set(Millis(wire.lease_ms), "lease_ms")?;
        let renewal = Wire::from_proto(wire.renewal, "renewal")?;
        let orders = Assignments { stamp, orders, lease, renewal };
        Ok(ControllerMessage::Orders { answers: wire.answers, orders })
    }

    fn order(
        &self,
        wire: proto::Order,
        previous: &mut BTreeMap<AttemptId, Cached>,
    ) -> Result<Cached, Malformed> {
        let attempt = AttemptId::from_proto(wire.attempt, "order.attempt")?;
        let stop = Wire::from_proto(wire.stop, "order.stop")?;
        let mut cached = match wire.body {
            Some(body) => self.with_body(attempt, body)?,
            None => previous.remove(&attempt).ok_or(Malformed::Missing("order.body"))?,
        };
        cached.order.stop = stop;
        cached.order.prefetched = wire.prefetched;
        cached.order.common = Wire::from_proto(wire.common, "order.common")?;
        Ok(cached)
    }

    fn with_body(&self, attempt: AttemptId, body: proto::OrderBody) -> Result<Cached, Malformed> {
        let (spec, user) = self.specs.get(&body.spec).ok_or(Malformed::Missing("shared_spec"))?;
        let order = Assignment {
            attempt,
            slice: Wire::from_proto(body.slice, "order.slice")?,
            spec: spec.clone(),
            lost_after: Wire::from_proto(body.lost_after, "order.lost_after")?,
            run_lease: body.run_lease_ms.map(Millis),
            stop: None,
            prefetched: false,
            node: body.node,
            nodes: body.nodes,
            world_size: body.world_size,
            begun: body.begun,
            master: Wire::from_proto(body.master, "order.master")?,
            user: user.clone(),
            idle_gpus: Wire::from_proto(body.idle_gpus, "order.idle_gpus")?,
            node_list: Wire::from_proto(body.node_list, "order.node_list")?,
            read_ahead: Wire::from_proto(body.read_ahead, "order.read_ahead")?,
            is_coordinated: body.is_coordinated,
            common: None,
            needed_room: Wire::from_proto(body.needed_room, "order.needed_room")?,
        };
        Ok(Cached { order, spec: body.spec })
    }
}

#[cfg(test)]
mod tests;
