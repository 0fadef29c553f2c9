//! Cookie sessions with which browsers authenticate to the service gateway.
//!
//! The dashboard's API sets the session cookie. This works although the gateway has a different port, because browsers send a
//! host's cookies to all of its ports. No credential therefore has to appear in a URL.
//!
//! All services share one web origin, so a page of one service can send requests to any other. To limit that, a browser has only
//! one session, which is valid only for the services that one user owns.

use std::{collections::HashMap, time::Duration};

use axum::http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::headers::{SESSION_COOKIE_PREFIX, cookies};
use crate::auth::principal::Principal;
use drigs_client::api::{ApiError, ErrorKind, services::percent_encode};
use drigs_core::model::UserName;

const LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of sessions of one user. A further session replaces the oldest.
const MAX_SESSIONS_PER_USER: usize = 32;

#[derive(Clone)]
pub struct Session {
    pub principal: Principal,
    /// The only user whose services the session may reach.
    pub owner: UserName,
    created: Instant,
}

/// The sessions that this controller has created. They are not replicated, and end when it restarts.
pub struct Sessions {
    /// The session cookie's name, followed by `=`.
    cookie_start: String,
    /// The sessions, by the hash of their cookie.
    by_hash: Mutex<HashMap<blake3::Hash, Session>>,
}

impl Sessions {
    /// Creates an empty session store. The session cookie's name includes `controller` and `port`, so that gateways on one host do
    /// not overwrite each other's cookies.
    pub fn new(controller: u64, port: u16) -> Sessions {
        let cookie_start = format!("{SESSION_COOKIE_PREFIX}-{controller}-{port}=");
        Sessions { cookie_start, by_hash: Mutex::default() }
    }

    /// Creates a browser session that is valid for the services of the user `owner`, and returns its cookie as `NAME=VALUE`.
    ///
    /// # Errors
    /// The browser already has a session cookie for another user's services. Pages from those services may still be open, and could
    /// misuse the new session to call the services of `owner`.
    pub fn create(
        &self,
        headers: &HeaderMap,
        principal: Principal,
        owner: &UserName,
    ) -> Result<String, ApiError> {
        let start = format!("{}{}:", self.cookie_start, percent_encode(owner.as_str()));
        if self.cookies(headers).any(|pair| !pair.starts_with(start.as_bytes())) {
            let message = format!(
                "cannot sign in to the services of {owner}: this browser has opened another user's service, whose pages could misuse the new session; use a private window, or restart the browser"
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        let cookie =
            format!("{start}{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
        let mut sessions = self.by_hash.lock();
        sessions.retain(|_, session| session.created.elapsed() < LIFETIME);
        let own = sessions.iter().filter(|(_, other)| other.principal.user() == principal.user());
        let own: Vec<_> = own.map(|(hash, session)| (*hash, session.created)).collect();
        if own.len() >= MAX_SESSIONS_PER_USER
            && let Some((oldest, _)) = own.iter().min_by_key(|(_, created)| *created)
        {
            sessions.remove(oldest);
        }
        let session = Session { principal, owner: owner.clone(), created: Instant::now() };
        sessions.insert(blake3::hash(cookie.as_bytes()), session);
        Ok(cookie)
    }

    /// Returns the unexpired session whose cookie a request carries.
    pub fn find(&self, headers: &HeaderMap) -> Option<Session> {
        // Browsers list cookies with longer paths first, so one that a script set for its own path cannot hide the real one.
        let hash = blake3::hash(self.cookies(headers).last()?);
        let sessions = self.by_hash.lock();
        sessions.get(&hash).filter(|session| session.created.elapsed() < LIFETIME).cloned()
    }

    fn cookies<'a>(&self, headers: &'a HeaderMap) -> impl Iterator<Item = &'a [u8]> {
        cookies(headers).filter(|pair| pair.starts_with(self.cookie_start.as_bytes()))
    }
}
