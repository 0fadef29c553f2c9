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

impl From<link::SessionEnd> for Over {
    fn from(refusal: link::SessionEnd) -> Over {
        match refusal {
            link::SessionEnd::Redirect(leader) => Over::Elsewhere(leader),
            link::SessionEnd::Refused { reason, retry } => Over::Refused { reason, retry },
            link::SessionEnd::Failed(why) => Over::Broken(why),
        }
    }
}
