//! Error responses in the problem details format (RFC 9457), and warnings in headers.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::rejection::{BytesRejection, JsonRejection, PathRejection, QueryRejection},
    http::{HeaderValue, StatusCode, header},
    response::{AppendHeaders, IntoResponse, Response},
};
use serde::Serialize;
use utoipa::{
    IntoResponses, PartialSchema as _, ToSchema,
    openapi::{ContentBuilder, RefOr, Response as Described, ResponseBuilder},
};

use drigs_client::api::{ApiError, ErrorKind, ErrorReason};

/// An error response. `detail` gives the cause and the remedy in one line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Problem {
    /// Always `about:blank`; the HTTP status identifies the kind of error.
    #[serde(rename = "type")]
    #[schema(rename = "type")]
    kind: &'static str,
    title: &'static str,
    status: u16,
    detail: String,
    /// A stable code, such as `STORAGE_FULL`, for errors that a program can act on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    reason: Option<&'static str>,
}

/// Value of the `Retry-After` header, in seconds.
const RETRY_AFTER_SECS: HeaderValue = HeaderValue::from_static("1");

impl Problem {
    pub fn new(kind: ErrorKind, detail: impl Into<String>) -> Problem {
        Problem::with(status_of(kind), detail)
    }

    pub(super) fn invalid(detail: impl Into<String>) -> Problem {
        Problem::with(StatusCode::BAD_REQUEST, detail)
    }

    pub(super) fn method(detail: impl Into<String>) -> Problem {
        Problem::with(StatusCode::METHOD_NOT_ALLOWED, detail)
    }

    pub(crate) fn unauthorized(detail: impl Into<String>) -> Problem {
        Problem::with(StatusCode::UNAUTHORIZED, detail)
    }

    pub(crate) fn with(status: StatusCode, detail: impl Into<String>) -> Problem {
        let title = status.canonical_reason().unwrap_or_default();
        Problem {
            kind: "about:blank",
            title,
            status: status.as_u16(),
            detail: detail.into(),
            reason: None,
        }
    }

    pub(super) fn with_reason(self, reason: &'static str) -> Problem {
        Problem { reason: Some(reason), ..self }
    }

    /// Whether a retry can succeed.
    pub(super) fn is_transient(&self) -> bool {
        [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS]
            .iter()
            .any(|it| *it == self.status)
    }

    pub(crate) fn detail(&self) -> &str {
        &self.detail
    }
}

/// Adds a `Drigs-Warning` header for each warning. The texts must contain nothing that a user wrote.
pub(super) fn with_warnings(response: impl IntoResponse, warnings: Vec<String>) -> Response {
    (AppendHeaders(warnings.into_iter().map(|it| ("drigs-warning", it))), response).into_response()
}

fn status_of(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::Invalid => StatusCode::BAD_REQUEST,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::Conflict => StatusCode::CONFLICT,
        ErrorKind::Denied => StatusCode::FORBIDDEN,
        ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
        ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Problem {
        let reason = error.reason.map(ErrorReason::as_str);
        Problem { reason, ..Problem::new(error.kind, error.message) }
    }
}

impl From<drigs_client::blob::Error> for Problem {
    fn from(error: drigs_client::blob::Error) -> Problem {
        ApiError::from(error).into()
    }
}

impl From<QueryRejection> for Problem {
    fn from(rejection: QueryRejection) -> Problem {
        let text = rejection.body_text();
        let error = text.rsplit_once("query string: ").map_or(text.as_str(), |(_, error)| error);
        let error =
            error.replace("invalid digit found in string", "expected a whole number of 0 or more");
        Problem::invalid(format!("invalid query string: {error}"))
    }
}

impl From<PathRejection> for Problem {
    fn from(rejection: PathRejection) -> Problem {
        Problem::invalid(rejection.body_text())
    }
}

impl From<JsonRejection> for Problem {
    fn from(rejection: JsonRejection) -> Problem {
        if let JsonRejection::BytesRejection(unread) = rejection {
            return unread.into();
        }
        let text = rejection.body_text();
        let error = text.strip_prefix("Failed to deserialize the JSON body into the target type: ");
        Problem::with(rejection.status(), format!("body: {}", error.unwrap_or(&text)))
    }
}

/// Maximum request body size: a job file plus room for its JSON encoding.
pub(super) const MAX_BODY_BYTES: usize = 2 * drigs_core::model::JobSpec::MAX_SIZE;

impl From<BytesRejection> for Problem {
    fn from(rejection: BytesRejection) -> Problem {
        let detail = match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => format!(
                "the request's body exceeds the limit of {} MiB; send less at a time",
                MAX_BODY_BYTES >> 20
            ),
            _ => rejection.body_text(),
        };
        Problem::with(rejection.status(), detail)
    }
}

/// Lists the error responses that any route can return, for the OpenAPI document.
impl IntoResponses for Problem {
    fn responses() -> BTreeMap<String, RefOr<Described>> {
        let described = |(status, what): (u16, &str)| {
            let content = ContentBuilder::new().schema(Some(Problem::schema())).build();
            let response =
                ResponseBuilder::new().description(what).content(PROBLEM, content).build();
            (status.to_string(), RefOr::T(response))
        };
        BTreeMap::from(PROBLEMS.map(described))
    }
}

const PROBLEM: &str = "application/problem+json";
const PROBLEMS: [(u16, &str); 10] = [
    (400, "Invalid request; see `detail`"),
    (401, "Missing or invalid token"),
    (403, "Permission denied"),
    (404, "Resource not found"),
    (409, "The request conflicts with the resource's current state"),
    (413, "The body is too large"),
    (415, "Unsupported content type"),
    (422, "The request body does not match the schema"),
    (429, "Too many requests; retry after `Retry-After`"),
    (503, "No leader is reachable; retry after `Retry-After`"),
];

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).expect("the status came from a StatusCode");
        let mut response = (status, Json(self)).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM));
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            headers.insert(header::RETRY_AFTER, RETRY_AFTER_SECS);
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
