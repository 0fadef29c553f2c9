//! Protobuf conversions for the types in `job.proto`, except the job spec.

use super::checks::{has_text, is_set, valid_weight};
use super::wire::{Malformed, Wire, invalid};
use crate::rpc::proto::{self, grant, rule_change::Kind};
use drigs_core::model::{
    AttemptId, AttemptStage, Barrier, EndReason, Ending, Gpu, GpuGrant, GpuHealth, Grant, JobId,
    KnownUser, Placement, PlacementRule, Progress, Queue, Reservation, Role, Room, RuleChange,
    Rules, Slice, StateSet, StopReason, Tail, TaskId, TaskState, Tenancy, TokenChange, TokenHash,
    UserName, UserRule,
};
use drigs_core::state::Target;

message!(TaskId <=> TaskId { job, index });
convert!(
    AttemptId,
    proto::AttemptId,
    |id| proto::AttemptId { job: id.task.job.0, index: id.task.index, number: id.number },
    |proto::AttemptId { job, index, number }, _| {
        Ok(AttemptId { task: TaskId { job: JobId(job), index }, number })
    }
);
convert!(
    Target,
    proto::Target,
    |target| match target {
        Target::Job(job) => proto::Target { job: job.0, index: None },
        Target::Task(task) => proto::Target { job: task.job.0, index: Some(task.index) },
    },
    |target, _| {
        let job = JobId(target.job);
        Ok(target.index.map_or(Target::Job(job), |index| Target::Task(TaskId { job, index })))
    }
);

enumeration!(TaskState {
    Pending,
    Queued,
    Scheduled,
    Running,
    Recovering,
    Completed,
    Failed,
    Cancelled,
});
convert!(
    StateSet,
    proto::StateSet,
    |set| proto::StateSet { states: Vec::from(*set).to_proto() },
    |set, _| Vec::<TaskState>::from_proto(set.states, "states").map(StateSet::from)
);

message!(Placement <=> Placement in "placement." { task, slices, prefetch, revision, pinned, lender });
message!(Slice <=> Slice {
    worker, epoch, gpus, first_rank, ranks,
    cpus: milli_cpus,
    memory: memory_bytes,
});
message!(GpuGrant <=> GpuGrant { gpu, share: share_bytes });

message!(Ending <=> Ending in "ending." {
    reason, exit_code, signal, message, blameless, tail, metrics, results, is_final, cuda_code, lacks_room,
    blames_peer, failed_before_stop, needed_room, has_output, lacks_directory, has_newer_files,
    grace_ended: grace_ended_ms,
    at: at_ms,
    ran_for: ran_for_ms,
});
message!(Room <=> Room { memory: memory_bytes, disk: disk_bytes, inodes, path });
message!(Tail <=> Tail { text, of: of_bytes, rank });
enumeration!(EndReason {
    Success,
    Exit,
    Signal,
    Timeout,
    OutOfMemoryHost,
    OutOfMemoryGpu,
    VramLimit,
    GpuFault,
    NodeLost,
    Preempted,
    StartFailed,
    SupervisorLost,
    Rendezvous,
    GangFailed,
    User,
    DependencyFailed,
    DiskFull,
});
enumeration!(AttemptStage { Setup, Command, Upload });
enumeration!(Barrier { Ready, Silent, Stalled });
message!(Progress <=> NodeProgress { barrier, paused_for: paused_for_ms });
enumeration!(StopReason { User, Preempted, Requeue, GangFailed });

message!(Gpu <=> Gpu in "gpu." {
    index, model, compute_capability,
    uuid where has_text,
    memory: memory_bytes,
    health: quarantined,
});
convert!(
    GpuHealth,
    Option<String>,
    |health| match health {
        GpuHealth::Healthy => None,
        GpuHealth::Quarantined { reason } => Some(reason.clone()),
    },
    |reason, _| Ok(reason.map_or(GpuHealth::Healthy, |reason| GpuHealth::Quarantined { reason }))
);

message!(Queue <=> Queue {
    priority, weight, max_gpus, open, guaranteed_gpus, users, limits, idle_gpus,
});
message!(Rules <=> Rules in "rules." { policy, users, bookings, settings, known_users });
message!(KnownUser + UserName <=> KnownUser { role } + name);
enumeration!(PlacementRule {
    FirstFit,
    BestFit,
    BinPack,
    Spread,
    MemoryAware,
    TopologyAware,
    Fragmentation,
});
message!(UserRule + UserName <=> rule_change::User {
    max_gpus,
    weight where valid_weight,
} + name where has_text);
message!(Reservation + String <=> rule_change::Book {
    workers, users,
    from: from_ms,
    until: until_ms,
} + name where is_set);
wrapper!(RuleChange => RuleChange.kind);
convert!(
    RuleChange,
    Kind,
    |change| match change.clone() {
        Self::Policy(policy) if policy.has_fair_share_settings() => {
            Kind::FairSharePolicy(policy.to_proto())
        }
        Self::Policy(policy) => Kind::Policy(policy.to_proto()),
        Self::User { name, rule } => Kind::User((rule, name).to_proto()),
        Self::Book { name, booking } => Kind::Book((booking, name).to_proto()),
        Self::Unbook { name } => Kind::Unbook(name),
        Self::Set(setting) => Kind::Set(setting.to_proto()),
        Self::Role { name, role } => {
            Kind::Role(proto::rule_change::UserRole {
                name: name.to_string(),
                role: role.to_proto(),
            })
        }
    },
    |kind, field| match kind {
        Kind::Policy(policy) | Kind::FairSharePolicy(policy) => {
            Wire::from_proto(policy, field).map(Self::Policy)
        }
        Kind::User(user) => {
            Wire::from_proto(user, field).map(|(rule, name)| Self::User { name, rule })
        }
        Kind::Book(book) => {
            Wire::from_proto(book, field).map(|(booking, name)| Self::Book { name, booking })
        }
        Kind::Unbook(name) => Ok(Self::Unbook { name }),
        Kind::Role(proto::rule_change::UserRole { name, role }) => {
            Ok(Self::Role { name: UserName::new(name), role: Wire::from_proto(role, "role")? })
        }
        Kind::Set(setting) => Wire::from_proto(setting, field).map(Self::Set),
    }
);

enumeration!(Role { Viewer, User, Admin });
convert!(
    Grant,
    proto::Grant,
    |grant| {
        let kind = match grant {
            Grant::Person { user, role } => {
                grant::Kind::Person(grant::Person { user: user.to_proto(), role: role.to_proto() })
            }
            Grant::Join { uses, .. } => grant::Kind::Join(grant::Join { uses: *uses }),
            Grant::Worker { uuid, .. } => grant::Kind::Worker(uuid.to_proto()),
        };
        proto::Grant { kind: Some(kind), owner: grant.worker_owner().map(UserName::to_string) }
    },
    |proto::Grant { kind, owner }, _| {
        let owner = owner.map(UserName::new);
        Ok(match kind.ok_or(Malformed::Missing("Grant.kind"))? {
            grant::Kind::Person(grant::Person { user, role }) => Grant::Person {
                user: Wire::from_proto(user, "Person.user")?,
                role: Wire::from_proto(role, "Person.role")?,
            },
            grant::Kind::Join(grant::Join { uses }) => Grant::Join { uses, owner },
            grant::Kind::Worker(uuid) => {
                Grant::Worker { uuid: Wire::from_proto(uuid, "uuid")?, owner }
            }
        })
    }
);
impl Wire<Option<String>> for Tenancy {
    fn to_proto(&self) -> Option<String> {
        match self {
            Tenancy::Shared => None,
            Tenancy::Owned(owner) => Some(owner.to_string()),
            Tenancy::Unclaimed => Some(String::new()),
        }
    }

    fn from_proto(owner: Option<String>, _: &'static str) -> Result<Self, Malformed> {
        Ok(match owner {
            None => Tenancy::Shared,
            Some(owner) if owner.is_empty() => Tenancy::Unclaimed,
            Some(owner) => Tenancy::Owned(UserName::new(owner)),
        })
    }
}
wrapper!(TokenChange => TokenChange.kind);
oneof!(TokenChange <=> token_change::Kind {
    Create { name, hash, grant, lifetime: lifetime_ms },
    Revoke[name],
    Enrol { by, worker, hash },
});
convert!(TokenHash, bytes::Bytes, |hash| hash.as_bytes().to_vec().into(), |bytes, field| {
    bytes[..].try_into().map(TokenHash::from_bytes).or(invalid(field, "not 32 bytes"))
});
