//! Protobuf conversions for the calls about output files.

use super::checks::is_set;
use super::wire::{Malformed, Wire};
use crate::api::output_files::{
    AttemptOutput, OutputFile, OutputFilter, OutputPlace, OutputReport, StoreProgress, StoreRequest,
};
use crate::rpc::proto;

message!(OutputFilter <=> ListOutputRequest { job where is_set, task, attempt, max_files, path });
message!(OutputReport <=> OutputReport { attempts, more });
enumeration!(OutputPlace { Worker, Store, Empty, Shared, Away, Deleted });
message!(AttemptOutput <=> AttemptOutput {
    attempt, node, worker, place, is_running, is_stored, file_count, detail, files,
    size: size_bytes,
    expires_at: expires_at_ms,
});
message!(OutputFile <=> OutputFile { path, size: size_bytes });
message!(StoreRequest <=> StoreOutputRequest { job where is_set, task, paths, as_artifacts });
message!(StoreProgress <=> StoreProgress { pending, warnings });
