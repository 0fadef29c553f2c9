//! Reads a caller's bearer token, and defines the errors for a missing or invalid token.

use tonic::metadata::MetadataMap;

use crate::api::{ApiError, ErrorKind};

const INVALID_HINT: &str = "check --token-file or DRIGS_TOKEN";
const MISSING_HINT: &str = "pass --token-file or set DRIGS_TOKEN";

pub fn invalid_token() -> ApiError {
    ApiError::new(ErrorKind::Denied, format!("invalid token: {INVALID_HINT}"))
}

pub fn missing_token() -> ApiError {
    ApiError::new(ErrorKind::Denied, format!("this cluster requires a token: {MISSING_HINT}"))
}

/// Adapts a missing-token or invalid-token error for HTTP callers: advice about CLI flags becomes advice about the
/// `Authorization` header.
pub fn reword_for_http(message: &str) -> String {
    const HEADER: &str = "the header `Authorization: Bearer TOKEN`";
    let message = message.replace(INVALID_HINT, &format!("check {HEADER}"));
    message.replace(MISSING_HINT, &format!("send {HEADER}"))
}

/// Returns the bearer token of a gRPC request.
pub(super) fn credential(metadata: &MetadataMap) -> Option<&str> {
    metadata.get("authorization")?.to_str().ok()?.strip_prefix("Bearer ")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn token_errors_give_the_remedy_for_each_transport() {
        let messages = [invalid_token(), missing_token()]
            .map(|it| format!("{}\n{}\n", it.message, reword_for_http(&it.message)));
        expect![[r#"
            invalid token: check --token-file or DRIGS_TOKEN
            invalid token: check the header `Authorization: Bearer TOKEN`
            this cluster requires a token: pass --token-file or set DRIGS_TOKEN
            this cluster requires a token: send the header `Authorization: Bearer TOKEN`
        "#]]
        .assert_eq(&messages.concat());
    }
}
