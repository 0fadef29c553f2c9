//! Conditional responses (`ETag`) for routes that clients poll.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Serialize;

/// Returns `value` as JSON with an `ETag`, or status 304 if the request's `If-None-Match` has that tag.
pub fn with_etag(request: &HeaderMap, value: &impl Serialize) -> Response {
    let text = match serde_json::to_vec(value) {
        Ok(text) => text,
        Err(_) => return StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    };
    // The tag is weak, because the response may be compressed.
    let tag = format!("W/\"{}\"", &blake3::hash(&text).to_hex()[..32]);
    let known = request.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    let is_cached = known.is_some_and(|tags| tags.split(',').any(|it| it.trim() == tag));
    let mut response = match is_cached {
        true => StatusCode::NOT_MODIFIED.into_response(),
        false => Body::from(text).into_response(),
    };
    let headers = response.headers_mut();
    if !is_cached {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    headers.extend(HeaderValue::try_from(tag).ok().map(|tag| (header::ETAG, tag)));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matching_etag_returns_not_modified() {
        let first = with_etag(&HeaderMap::new(), &["a"]);
        assert_eq!(first.status(), StatusCode::OK);
        let mut request = HeaderMap::new();
        request.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        assert_eq!(with_etag(&request, &["a"]).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(with_etag(&request, &["b"]).status(), StatusCode::OK);
    }
}
