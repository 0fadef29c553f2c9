//! Protobuf conversions for the utilization history.

use super::wire::{Malformed, Wire};
use crate::api::{Consistency, UtilizationFilter, UtilizationReport};
use crate::rpc::proto;
use drigs_core::model::UtilizationPoint;

message!(UtilizationFilter + Consistency <=> UtilizationRequest {
    since: since_ms,
    until: until_ms,
    step: step_ms,
} + stale);
message!(UtilizationReport <=> UtilizationReport {
    step_seconds, points, unreachable,
    since_at: since_ms,
    until_at: until_ms,
});
message!(UtilizationPoint <=> UtilizationPoint {
    samples, gpus, allocated, measured, busy, waiting,
    at: at_ms,
});
