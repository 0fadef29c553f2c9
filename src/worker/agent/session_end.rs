//! The ways in which a session with a controller ends.

use crate::worker::link;

/// Why a session was over, and where to go on.
pub enum Over {
    /// Its registration is no longer true.
    Outdated,
    Elsewhere(Option<String>),
    Refused {
        reason: String,
        retry: bool,
    },
    Broken(String),
    Shutdown,
}

impl From<link::Refusal> for Over {
    fn from(refusal: link::Refusal) -> Over {
        match refusal {
            link::Refusal::Elsewhere(leader) => Over::Elsewhere(leader),
            link::Refusal::Refused { reason, retry } => Over::Refused { reason, retry },
            link::Refusal::Broken(why) => Over::Broken(why),
        }
    }
}
