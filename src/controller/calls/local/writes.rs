//! Keeps the late copies of a write from taking effect, also if the write itself proposes no command.

use crate::calls::replica::Replica;
use drigs_client::api::{Answer, ApiError, ErrorKind, Method, Reply, write_key};

/// Awaits the `reply` to any call.
pub(super) async fn guard(
    replica: &Replica,
    method: Method,
    reply: Answer<Reply>,
) -> Result<Reply, ApiError> {
    let Some(key) = write_key::take() else { return reply.await };
    // These act outside the state machine, which therefore cannot refuse them later.
    if matches!(method, Method::ActOnMembers | Method::TestDestination) {
        replica.supersede(key).await?;
        return reply.await;
    }
    let result = write_key::scope(Some(key), reply).await;
    let is_submission = matches!(method, Method::Submit | Method::SubmitBatch);
    match &result {
        Ok(Reply::SubmitBatch(all)) if all.iter().any(Result::is_err) => {}
        Ok(_) if is_submission => return result,
        Err(error) if !depends_on_state(error) => return result,
        _ => {}
    }
    if replica.raft.read(|state| state.check_write(key)) == Ok(false) {
        replica
            .supersede(key)
            .await
            .or_else(|it| if it.is_superseded() { Ok(()) } else { Err(it) })?;
    }
    // A repeat can fail the leader's checks because of its own effect, as when its worker is already forgotten.
    match (method, replica.raft.read(|state| state.check_write(key))) {
        (Method::ActOnWorker, Ok(true)) => Ok(Reply::ActOnWorker(())),
        (Method::ChangeRules, Ok(true)) => Ok(Reply::ChangeRules(())),
        _ => result,
    }
}

/// Whether the client takes `error` as final, although a later copy could succeed.
fn depends_on_state(error: &ApiError) -> bool {
    match error.kind {
        ErrorKind::Unavailable | ErrorKind::Overloaded => false,
        ErrorKind::Invalid => error.at.is_some() || error.reason.is_some(),
        ErrorKind::NotFound | ErrorKind::Conflict | ErrorKind::Denied | ErrorKind::Internal => true,
    }
}
