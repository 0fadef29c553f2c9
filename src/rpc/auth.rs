//! Reading a caller's token, and the errors for a missing or wrong one.

use tonic::metadata::MetadataMap;

use crate::rpc::api::{ApiError, ErrorKind};

const CHECK_IT: &str = "check --token-file or DRIGS_TOKEN";
const SAY_IT: &str = "pass --token-file or set DRIGS_TOKEN";

pub fn wrong() -> ApiError {
    ApiError::new(ErrorKind::Denied, format!("invalid token: {CHECK_IT}"))
}

pub fn missing() -> ApiError {
    ApiError::new(ErrorKind::Denied, format!("this cluster requires a token: {SAY_IT}"))
}

/// Rewrites the remedy in a token error for HTTP callers, who send a header instead of flags.
pub fn over_http(message: &str) -> String {
    const HEADER: &str = "the header `Authorization: Bearer TOKEN`";
    let message = message.replace(CHECK_IT, &format!("check {HEADER}"));
    message.replace(SAY_IT, &format!("send {HEADER}"))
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
    fn each_way_in_says_how_a_token_is_shown_there() {
        let said =
            [wrong(), missing()].map(|it| format!("{}\n{}\n", it.message, over_http(&it.message)));
        expect![[r#"
            invalid token: check --token-file or DRIGS_TOKEN
            invalid token: check the header `Authorization: Bearer TOKEN`
            this cluster requires a token: pass --token-file or set DRIGS_TOKEN
            this cluster requires a token: send the header `Authorization: Bearer TOKEN`
        "#]]
        .assert_eq(&said.concat());
    }
}
