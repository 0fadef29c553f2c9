//! gRPC transport between controllers.

mod acknowledged;
mod claims;
mod client;
mod coalesce;
mod failures;
mod identity;
mod server;

pub use self::acknowledged::Acknowledged;
pub use self::claims::Claims;
pub use self::client::{AddressBook, MAX_MESSAGE, Network, PeerError};
pub use self::failures::Failures;
pub use self::identity::Identity;
pub use self::server::PeerService;
