//! Protobuf conversions for the job spec.

use super::checks::{is_set, within};
use super::wire::{Malformed, Wire, invalid};
use crate::rpc::proto::{
    self, lost_after,
    retry_cause::{Kind, Named},
};
use drigs_core::model::{
    Array, Backend, Bytes, Checkpoint, ComputeCapability, Container, Dependency, DependencyKind,
    Distribution, Files, GpuRequest, IndexSet, JobSpec, Launcher, Layout, LostAfter, MilliCpus,
    Millis, Notice, Pull, Request, Retry, RetryCause, Stop,
};

convert!(JobSpec, Box<proto::JobSpec>, |spec| Box::new(spec.to_proto()), |spec, field| {
    JobSpec::from_proto(*spec, field)
});
message!(JobSpec <=> JobSpec {
    command where is_set,
    name, queue, priority, request, layout, backend, env, working_dir, container, distribution,
    checkpoint, retry, stop, array, dependencies, lost_after, held, labels, preemptible, files,
    remote, constraints, sweep, notify, batch, project,
    time_limit: time_limit_ms,
    begin: begin_ms,
});
enumeration!(Backend { Native, Docker, Distributed });

convert!(
    Request,
    proto::Request,
    |Request { cpus, memory, gpus }| {
        proto::Request { milli_cpus: cpus.0, memory_bytes: memory.0, gpus: gpus.to_proto() }
    },
    |request, _| Ok(Request {
        cpus: MilliCpus(request.milli_cpus),
        memory: Bytes(request.memory_bytes),
        gpus: Option::<GpuRequest>::from_proto(request.gpus, "gpus")?.unwrap_or_default(),
    })
);
message!(GpuRequest <=> GpuRequest {
    count, sharing, model, min_compute_capability, topology_aware,
    memory: memory_bytes,
});
message!(ComputeCapability <=> ComputeCapability { major, minor });
wrapper!(Layout => Layout.kind);
oneof!(Layout <=> layout::Kind { Single(), Nodes(nodes where within(1.., "zero")), Anywhere() });

message!(Container <=> Container in "container." {
    image, volumes, pull, ulimits,
    shm_size: shm_bytes,
});
enumeration!(Pull { Missing, Always, Never });
// The default is omitted, so that such a spec has the same bytes as before feature level 7.
convert!(
    Pull,
    Option<i32>,
    |pull| (*pull != Pull::default()).then(|| pull.to_proto()),
    |pull, field| pull.map_or(Ok(Pull::default()), |pull| Pull::from_proto(pull, field))
);

convert!(
    Distribution,
    proto::Distribution,
    |Distribution { mode, world_size, master_addr, master_port, launcher, stall_after }| {
        proto::Distribution {
            mode: mode.clone(),
            world_size: *world_size,
            master_addr: master_addr.clone(),
            master_port: master_port.to_proto(),
            torchrun: *launcher != Launcher::Drigs,
            stall_after_ms: stall_after.to_proto(),
            command_launches: *launcher == Launcher::Command,
        }
    },
    |message, _| Ok(Distribution {
        mode: message.mode,
        world_size: message.world_size,
        master_addr: message.master_addr,
        master_port: Wire::from_proto(message.master_port, "distribution.master_port")?,
        launcher: match (message.command_launches, message.torchrun) {
            (true, _) => Launcher::Command,
            (false, true) => Launcher::Torchrun,
            (false, false) => Launcher::Drigs,
        },
        stall_after: Wire::from_proto(message.stall_after_ms, "distribution.stall_after_ms")?,
    })
);

convert!(
    Files,
    proto::Files,
    |Files { packed, hash, size }| match packed {
        Some(packed) => proto::Files { packed: packed.clone(), ..Default::default() },
        None => proto::Files { hash: hash.clone(), size_bytes: size.0, ..Default::default() },
    },
    |proto::Files { packed, hash, size_bytes }, _| Ok(match packed.is_empty() {
        true => Files { hash, size: Bytes(size_bytes), packed: None },
        false => Files::new(packed),
    })
);

message!(Checkpoint <=> Checkpoint { interval: interval_ms, dir, notice });
message!(Notice <=> Notice { signal, before: before_ms });
message!(Stop <=> Stop { signal, grace: grace_ms });
message!(Dependency <=> Dependency in "dependencies." { kind, job });
enumeration!(DependencyKind { AfterOk, AfterAny, AfterNotOk });

message!(Retry <=> Retry { max, on, vram_percent });
wrapper!(RetryCause => RetryCause.kind);
macro_rules! retry_causes {
    ($($name:ident),+) => {
        convert!(
            RetryCause, Kind,
            |cause| match cause {
                Self::ExitCode(code) => Kind::ExitCode(*code),
                $(Self::$name => Kind::Named(Named::$name.into()),)+
            },
            |kind, field| match kind {
                Kind::ExitCode(code) => Ok(Self::ExitCode(code)),
                Kind::Named(value) => match Named::try_from(value) {
                    $(Ok(Named::$name) => Ok(Self::$name),)+
                    Ok(Named::Unspecified) => Err(Malformed::Missing(field)),
                    Err(_) => Err(Malformed::UnknownValue { field, value }),
                },
            }
        );
    };
}
retry_causes! {
    Failure, Signal, OutOfMemory, Timeout, StartFailed, OutOfMemoryHost, OutOfMemoryGpu, VramLimit
}

message!(Array <=> Array in "array." { indices, max_running });
convert!(
    IndexSet,
    proto::IndexSet,
    |set| proto::IndexSet { bounds: set.ranges().flat_map(<[u32; 2]>::from).collect() },
    |proto::IndexSet { bounds }, field| {
        let mut set = IndexSet::new();
        for range in bounds.chunks(2) {
            let [first, last] = *range else {
                return invalid(
                    field,
                    "invalid: the last range in its list of array indices has no end",
                );
            };
            if first > last {
                return invalid(field, "invalid: a range of array indices ends before it begins");
            }
            set.insert_range(first, last);
        }
        Ok(set)
    }
);

wrapper!(LostAfter => LostAfter.kind);
convert!(
    LostAfter,
    lost_after::Kind,
    |value| match value {
        LostAfter::After(time) => lost_after::Kind::AfterMs(time.0),
        LostAfter::Keep => lost_after::Kind::Keep(lost_after::Keep {}),
    },
    |kind, _| Ok(match kind {
        lost_after::Kind::AfterMs(time) => LostAfter::After(Millis(time)),
        lost_after::Kind::Keep(_) => LostAfter::Keep,
    })
);
