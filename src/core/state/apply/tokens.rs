//! Commands that create and revoke access tokens.

use uuid::Uuid;

use crate::level::PRIVACY_LEVEL;
use crate::model::{Grant, Millis, Timestamp, Token, TokenChange, TokenHash, TokenName};
use crate::state::{Event, Outcome, Rejection, State};

/// Maximum number of tokens. Each join creates one, so the holder of a join token could otherwise exhaust memory.
const MAX_TOKENS: usize = 100_000;
/// Minimum time before an unusable token is deleted. An expired token is kept this long, so that its holder is told "expired"
/// instead of "unknown". Worker tokens do not expire, and can be deleted at this age if their worker is not registered.
const RETENTION: Millis = Millis::from_hours(30 * 24);

impl State {
    pub(super) fn change_tokens(&mut self, change: TokenChange) -> Outcome {
        match change {
            TokenChange::Create { name, hash, grant, lifetime } => {
                let now = self.now();
                let expires_at = lifetime.map(|lifetime| now + lifetime);
                self.add_token(name, Token { hash, grant, created_at: now, expires_at })
            }
            TokenChange::Revoke { name } => {
                let Some(token) = self.tokens.get(&name) else {
                    return Err(Rejection::UnknownToken(name));
                };
                // The user still owns data and grants, so the name is not free.
                if let Grant::Person { user, .. } = &token.grant
                    && self.counters.feature_level >= PRIVACY_LEVEL
                {
                    self.counters.rules.known_users.entry(user.clone()).or_default();
                }
                self.revoke_token(&name);
                Ok(vec![Event::TokensChanged])
            }
            TokenChange::Enrol { by, worker, hash } => self.enrol(by, worker, hash),
        }
    }

    /// Adds a token. Repeating the same request does nothing, so clients can retry.
    fn add_token(&mut self, name: TokenName, token: Token) -> Outcome {
        match self.tokens.get(&name) {
            Some(known) if known.hash == token.hash => return Ok(Vec::new()),
            Some(known) if !known.is_expired(token.created_at) => {
                return Err(Rejection::TokenNameTaken(name));
            }
            Some(_) | None => {}
        }
        if self.tokens.len() >= MAX_TOKENS {
            self.drop_old_tokens(token.created_at);
        }
        if self.tokens.len() >= MAX_TOKENS {
            return Err(Rejection::TooManyTokens(MAX_TOKENS));
        }
        if let Grant::Person { user, .. } = &token.grant {
            self.counters.lab.returned_users.remove(user);
        }
        self.tokens.insert(name, token);
        Ok(vec![Event::TokensChanged])
    }

    fn enrol(&mut self, by: TokenName, worker: Uuid, hash: TokenHash) -> Outcome {
        let now = self.now();
        let name = TokenName::of_worker(worker);
        if self.tokens.get(&name).is_some_and(|known| known.hash == hash) {
            return Ok(Vec::new());
        }
        let join_token = self.tokens.get(&by).filter(|token| !token.is_expired(now)).cloned();
        let (uses, owner) = match join_token.as_ref().map(|token| &token.grant) {
            Some(Grant::Join { uses, owner }) if *uses != Some(0) => (*uses, owner.clone()),
            Some(_) | None => return Err(Rejection::TokenSpent(by)),
        };
        owner.iter().try_for_each(|it| self.check_enrolment(worker, it))?;
        let grant = Grant::Worker { uuid: worker, owner: owner.clone() };
        let events =
            self.add_token(name, Token { hash, grant, created_at: now, expires_at: None })?;
        if let (Some(uses), Some(token)) = (uses, join_token) {
            let grant = Grant::Join { uses: Some(uses - 1), owner };
            self.tokens.insert(by, Token { grant, ..token });
        }
        Ok(events)
    }

    fn drop_old_tokens(&mut self, now: Timestamp) {
        let is_old = |token: &Token| match token.grant {
            Grant::Worker { uuid, .. } => {
                self.worker_of(uuid).is_none() && token.created_at + RETENTION <= now
            }
            Grant::Person { .. } | Grant::Join { .. } => {
                token.expires_at.is_some_and(|end| end + RETENTION <= now)
            }
        };
        let old = self.tokens.iter().filter(|(_, token)| is_old(token));
        let old: Vec<TokenName> = old.map(|(name, _)| name.clone()).collect();
        old.iter().for_each(|name| self.tokens.delete(name));
    }
}
