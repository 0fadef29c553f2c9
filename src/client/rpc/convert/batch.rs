//! Protobuf conversions for the job settings of batch scripts.

use super::wire::{Malformed, Wire};
use crate::rpc::proto;
use drigs_core::model::{AllocatedNode, Batch, Features, NodeRequirements, StdioFiles, Steps};

message!(Batch <=> BatchSettings in "batch." { steps, stdio, nodes, no_requeue, numbered_tasks, annotations, needs_owner_token });
message!(Steps <=> Steps { wrapper, signal_steps });
message!(StdioFiles <=> StdioFiles { stdin, stdout, stderr, append, optional });
message!(NodeRequirements <=> NodeRequirements { exclusive, all_memory, required, features });
message!(Features <=> Features { all });
message!(AllocatedNode <=> AllocatedNode {
    worker, name, address, gpus,
    cpus: milli_cpus,
    memory: memory_bytes,
});
