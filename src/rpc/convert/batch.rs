//! Protobuf conversions for the job settings of batch scripts.

use super::wire::{Malformed, Wire};
use crate::model::{Batch, Features, NodeRequirements, StdioFiles, Steps};
use crate::rpc::proto;

message!(Batch <=> Batch in "batch." { steps, stdio, nodes, no_requeue, numbered_tasks, annotations });
message!(Steps <=> Steps { wrapper, signal_steps });
message!(StdioFiles <=> StdioFiles { stdin, stdout, stderr, append, optional });
message!(NodeRequirements <=> NodeRequirements { exclusive, all_memory, required, features });
message!(Features <=> Features { all });
