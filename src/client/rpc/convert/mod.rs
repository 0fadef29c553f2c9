//! Converts between model types and protobuf messages. Encoding cannot fail. Decoding validates every field, because
//! messages can come from any client and any version.

#[macro_use]
mod macros;

mod assignments;
mod batch;
mod blob_service;
mod calls;
mod checks;
mod failover;
mod failure;
mod log;
mod machines;
mod metrics;
mod model;
mod notify;
mod output_files;
mod policy;
mod project;
mod remote;
mod request_size;
mod results;
mod secret;
mod session;
mod spec;
mod update;
mod utilization;
mod wire;

pub use self::assignments::{Decoder, Encoder};
pub use self::calls::decode;
pub(crate) use self::calls::{
    decode_call, decode_reply, encode_call, encode_reply, malformed_response,
};
pub use self::failure::root_cause;
pub(crate) use self::failure::{Failure, from_status, to_status, too_large};
pub use self::log::{decode_batch, encode_commands, join_commands};
pub(crate) use self::request_size::check_request_size;
pub(crate) use self::session::{decode_upload, encode_upload};
pub use self::wire::Malformed;
pub(crate) use self::wire::Wire;

#[cfg(test)]
mod log_tests;
#[cfg(test)]
mod tests;
