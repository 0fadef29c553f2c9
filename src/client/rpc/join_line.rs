//! The argument of `drigs join`.

use anyhow::{Context as _, bail};

use crate::rpc::join::{Audience, JoinString};
use drigs_core::model::TokenHash;

/// A worker's join string, optionally with a *permit*: the cluster's signature of its token, which lets a machine become a
/// [candidate](crate::api::machines). The permit follows the token after a dot, so the string's checksum covers it.
#[derive(Clone, Debug)]
pub struct JoinLine {
    pub join: JoinString,
    pub permit: Option<TokenHash>,
}

impl JoinLine {
    pub fn encode(&self) -> String {
        let Some(permit) = self.permit else { return self.join.encode() };
        let token = format!("{}.{}", self.join.token, blake3::Hash::from_bytes(*permit.as_bytes()));
        JoinString { audience: Audience::Machine, token, ..self.join.clone() }.encode()
    }

    /// # Errors
    /// The text is damaged, or is a user's login.
    pub fn parse(text: &str) -> anyhow::Result<JoinLine> {
        const DAMAGED: &str = "the join line is truncated or damaged: copy the whole line that `drigs init` or `drigs cluster invite` printed";
        if let Ok(join) = JoinString::parse(text, Audience::Worker) {
            return Ok(JoinLine { join, permit: None });
        }
        if JoinString::parse(text, Audience::User).is_ok() {
            bail!("this line is for `drigs login`; `drigs cluster invite` prints one for machines");
        }
        let join = JoinString::parse(text, Audience::Machine).ok().context(DAMAGED)?;
        let (token, permit) = join.token.rsplit_once('.').context(DAMAGED)?;
        let permit = TokenHash::from_bytes(blake3::Hash::from_hex(permit).context(DAMAGED)?.into());
        Ok(JoinLine { join: JoinString { token: token.to_owned(), ..join }, permit: Some(permit) })
    }
}
