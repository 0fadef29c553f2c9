//! The types of the calls that manage notification destinations. No response contains a destination's URL.

use serde::Serialize;

use drigs_core::model::{DeliveryStatus, Destination, DestinationSettings, Timestamp};

/// Maximum length of a destination's URL in bytes.
pub const MAX_URL_LEN: usize = 2048;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DestinationView {
    pub name: String,
    /// The scheme, host and port of the destination's URL.
    pub server: String,
    pub settings: DestinationSettings,
    pub status: DeliveryStatus,
    pub updated_at: Timestamp,
}

/// Returns a notification destination's name for audit records and errors. An invalid name becomes `?`, because it may be a secret
/// URL that was given in place of the name.
pub fn printable_name(name: &str) -> &str {
    if Destination::is_name(name) { name } else { "?" }
}
