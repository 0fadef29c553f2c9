//! The client API, independent of any transport: its calls, their types, and how results are presented.
//!
//! `calls.rs` declares each call once. The client, the gRPC server, access control, audit and forwarding each have one
//! generic path that follows the declaration's [`CallInfo`]. To add a call:
//!
//! 1. Add the RPC and its messages to `proto/drigs/v1/controller.proto`, and its request to `proto/request-levels.txt`.
//! 2. Declare the call in `src/client/api/calls.rs`, and any types of its own in its feature's module.
//! 3. Bind the call to its messages in `src/client/rpc/convert/calls.rs`.
//! 4. Handle the call in `src/controller/calls/local.rs`.

#[macro_use]
mod declare;

mod actions;
mod calls;
mod error;
mod events;
mod jobs;
mod logs;
mod submit;
mod update;
mod uploads;
mod usage;
mod utilization;
mod views;

pub mod blob;
pub mod datasets;
pub mod exec;
pub mod json;
pub mod level;
pub mod machines;
pub mod metrics;
pub mod notify;
pub mod offline;
pub mod output;
pub mod output_files;
pub mod records;
pub mod results;
pub mod search;
pub mod secret;
pub mod services;
pub mod stamps;
pub mod stdio;
pub mod step;
pub mod stream;
pub mod write_key;

pub use self::actions::{ActRequest, Acted, JobAction, MAX_CANCELLED, MemberAction, WorkerAction};
pub use self::calls::*;
pub use self::declare::{Answer, CallInfo, CallKind, Consistency, Routing};
pub use self::error::{ApiError, ErrorKind, ErrorReason, Position};
pub use self::events::{EventCursor, EventFilter, EventPage};
pub use self::jobs::{
    JobFilter, JobPage, MAX_PAGE_SIZE, TargetRef, TaskFilter, TaskPage, WaitAnswer,
};
pub use self::logs::{LogRequest, LogStream};
pub use self::secret::{SecretOwner, SecretValue, SecretView};
pub use self::submit::{SubmitRequest, Submitted, new_key};
pub use self::update::{UpdateRequest, Updated};
pub use self::uploads::{BlobFilter, BlobPage};
pub use self::usage::UsageFilter;
pub use self::utilization::{UtilizationFilter, UtilizationReport};
pub use self::views::*;
