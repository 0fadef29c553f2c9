//! Protobuf conversions for job updates, queue limits, job constraints (dependencies and excluded workers) and parameter sweeps.

use super::checks::{is_set, valid_name};
use super::wire::{Malformed, Wire, invalid};
use crate::api::{UpdateRequest, Updated};
use crate::rpc::proto;
use drigs_core::model::{
    Condition, Constraints, Dependencies, IdempotencyKey, JobUpdate, QueueLimits, ResourceUpdate,
    ResultsSource, Sweep, UserName, WorkerName,
};

message!(Constraints <=> Constraints in "constraints." { conditions, exclude });
convert!(Condition, String, |condition| condition.to_string(), |text, field| {
    text.parse()
        .or(invalid(field, "invalid: this DRIGS version does not know that kind of job dependency"))
});
convert!(
    Sweep,
    proto::Sweep,
    |sweep| proto::Sweep { parameters: sweep.0.to_proto() },
    |sweep, field| Wire::from_proto(sweep.parameters, field).map(Sweep)
);
message!((Vec<String>, String) <=> SweepParameter { values, name });
message!(QueueLimits <=> QueueLimits in "limits." {
    max_priority, workers,
    default_time: default_time_ms,
    max_time: max_time_ms,
});

message!(ResultsSource <=> ResultsSource { path, patterns });
message!(JobUpdate <=> JobUpdate in "update." {
    priority, max_running, exclude, queue, dependencies, resources, name, comment, artifacts, resumable, results,
    time_limit: time_limit_ms,
    begin: begin_ms,
});
message!(ResourceUpdate <=> ResourceUpdate in "resources." {
    gpus, gpus_per_node, gpu_model, gpu_sharing, min_compute_capability, layout,
    cpus: milli_cpus,
    memory: memory_bytes,
    gpu_memory: gpu_memory_bytes,
});
message!(Dependencies <=> Dependencies { jobs, conditions });
wrapper!(std::collections::BTreeSet<WorkerName> => WorkerNames.names);

convert!(
    UpdateRequest,
    proto::UpdateJobRequest,
    |UpdateRequest { job, update, by, key }| proto::UpdateJobRequest {
        job: job.0,
        update: update.to_proto(),
        by: by.to_proto(),
        key: key.to_proto(),
    },
    |request, _| Ok(UpdateRequest {
        job: is_set(Wire::from_proto(request.job, "job")?, "job")?,
        update: Wire::from_proto(request.update, "update")?,
        by: UserName::new(valid_name(request.by, "by")?),
        key: IdempotencyKey::new(valid_name(request.key, "key")?),
    })
);
message!(Updated <=> Updated { warnings });
