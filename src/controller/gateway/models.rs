//! The OpenAI-compatible URL `/v1`: lists the models, and finds the model that a request names.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    http::{HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{headers::text, registry::Service};
use crate::rest::Problem;
use drigs_client::api::ErrorKind;

const MIB: usize = 1 << 20;
const MAX_BODY_BYTES: usize = 64 * MIB;
/// Maximum total size of the request bodies that one gateway holds.
const MAX_HELD_BYTES: usize = 256 * MIB;
/// A larger body is parsed on a thread of its own, so that it cannot delay heartbeats.
const MAX_INLINE_BYTES: usize = 64 * 1024;
/// Time allowed for each further piece of a request's body to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads request bodies, which name the model, into a bounded amount of memory.
#[derive(Debug)]
pub struct Bodies(Arc<Semaphore>);

/// A body that counts against [`MAX_HELD_BYTES`] until it has been sent.
struct Held {
    bytes: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

#[derive(Deserialize)]
struct Named {
    model: Option<String>,
}

impl Default for Bodies {
    fn default() -> Self {
        Bodies(Arc::new(Semaphore::new(MAX_HELD_BYTES)))
    }
}

impl Bodies {
    /// Returns the model that a request names in its JSON body, its multipart form or, without a body, its query. Also returns
    /// the unchanged body.
    pub async fn find_model(&self, request: &Parts, body: Body) -> Result<(String, Body), Problem> {
        let bytes = self.read(request, body).await?;
        let boundary = multer::parse_boundary(text(&request.headers, "content-type")).ok();
        let body = bytes.clone();
        let model = match bytes.len() {
            0 => serde_urlencoded::from_str(request.uri.query().unwrap_or(""))
                .map(|it: Named| it.model)
                .map_err(|error| format!("invalid query: {error}")),
            1..=MAX_INLINE_BYTES => model_in_body(body, boundary),
            _ => drigs_client::spawn_blocking(|| model_in_body(body, boundary))
                .await
                .map_err(|error| Problem::new(ErrorKind::Internal, error.to_string()))?,
        };
        let missing = "the request has no `model`; add one from GET /v1/models, or use the service's own URL (`drigs services`)";
        let model = model.and_then(|it| it.ok_or_else(|| missing.to_owned()));
        Ok((model.map_err(|detail| Problem::new(ErrorKind::Invalid, detail))?, Body::from(bytes)))
    }

    async fn read(&self, request: &Parts, body: Body) -> Result<Bytes, Problem> {
        let too_large = || {
            let detail = format!(
                "a request to /v1 can have at most {} MiB; use the service's own URL (`drigs services`), which has no limit",
                MAX_BODY_BYTES / MIB
            );
            Problem::with(StatusCode::PAYLOAD_TOO_LARGE, detail)
        };
        let length = text(&request.headers, "content-length").parse::<u64>();
        if length.is_ok_and(|it| it > MAX_BODY_BYTES as u64) {
            return Err(too_large());
        }
        let (mut held, mut pieces) =
            (Held { bytes: Vec::new(), permit: None }, body.into_data_stream());
        loop {
            let piece = match tokio::time::timeout(BODY_TIMEOUT, pieces.next()).await {
                Ok(None) => return Ok(Bytes::from_owner(held)),
                Ok(Some(Ok(piece))) => piece,
                Ok(Some(Err(_))) | Err(_) => {
                    return Err(Problem::new(
                        ErrorKind::Invalid,
                        "the request's body is incomplete",
                    ));
                }
            };
            if held.bytes.len() + piece.len() > MAX_BODY_BYTES {
                return Err(too_large());
            }
            let Ok(permit) = self.0.clone().try_acquire_many_owned(piece.len() as u32) else {
                let detail = format!(
                    "the gateway already holds {} MiB of requests to models; retry later",
                    MAX_HELD_BYTES / MIB
                );
                return Err(Problem::new(ErrorKind::Overloaded, detail));
            };
            match &mut held.permit {
                Some(earlier) => earlier.merge(permit),
                None => held.permit = Some(permit),
            }
            held.bytes.extend_from_slice(&piece);
        }
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns OpenAI's model object.
pub fn describe(name: &str, service: &Service) -> Value {
    let created = service.submitted_at.0 / 1000;
    json!({ "id": name, "object": "model", "created": created, "owned_by": service.owner })
}

pub fn list(models: &[(String, Arc<Service>)]) -> Response {
    let data = Vec::from_iter(models.iter().map(|(name, service)| describe(name, service)));
    Json(json!({ "object": "list", "data": data })).into_response()
}

/// Returns the error for an unknown model. `known` are the models that the caller may use.
pub fn unknown(name: &str, known: &[(String, Arc<Service>)]) -> Problem {
    let name = String::from_iter(name.chars().take(256));
    let advice = match Vec::from_iter(known.iter().map(|(name, _)| name.as_str())) {
        names if names.is_empty() => String::from("start one with `drigs submit --model NAME`"),
        names => format!("you can use: {}", names.join(", ")),
    };
    Problem::new(ErrorKind::NotFound, format!("there is no model {name:?}; {advice}"))
}

/// Returns a gateway error in the form that OpenAI's clients read.
pub fn error_response(problem: Problem) -> Response {
    let message = problem.detail().to_owned();
    let (mut parts, _) = problem.into_response().into_parts();
    let kind =
        if parts.status.is_server_error() { "server_error" } else { "invalid_request_error" };
    let code = (parts.status == StatusCode::NOT_FOUND).then_some("model_not_found");
    let error = json!({ "message": message, "type": kind, "param": null, "code": code });
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Response::from_parts(parts, json!({ "error": error, "detail": message }).to_string().into())
}

/// Returns an error for a URL outside `/v1`. OpenAI's clients use those too, and show only `error.message`.
pub fn with_message(problem: Problem) -> Response {
    let mut body = json!(problem);
    body["error"] = json!({ "message": problem.detail() });
    let (mut parts, _) = problem.into_response().into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, body.to_string().into())
}

/// `boundary` is set for a multipart form.
fn model_in_body(body: Bytes, boundary: Option<String>) -> Result<Option<String>, String> {
    match boundary {
        Some(boundary) => model_in_form(body, boundary)
            .now_or_never()
            .unwrap_or(Err(multer::Error::IncompleteStream))
            .map_err(|error| format!("invalid multipart form: {error}")),
        None => serde_json::from_slice(&body)
            .map(|it: Named| it.model)
            .map_err(|error| format!("the body must be an uncompressed JSON object: {error}")),
    }
}

async fn model_in_form(body: Bytes, boundary: String) -> multer::Result<Option<String>> {
    let mut form = multer::Multipart::new(stream::iter([Ok::<_, Infallible>(body)]), boundary);
    while let Some(field) = form.next_field().await? {
        if field.name() == Some("model") {
            return field.text().await.map(Some);
        }
    }
    Ok(None)
}
