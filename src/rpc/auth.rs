//! Reading a caller's token, and the errors for a missing or wrong one.

use tonic::metadata::MetadataMap;

use crate::rpc::api::{ApiError, ErrorKind};

const CHECK_IT: &str = "check --token-file or DRIGS_TOKEN";
const SAY_IT: &str = "say --token-file, or set DRIGS_TOKEN";

pub fn wrong() -> ApiError {
    ApiError::new(ErrorKind::Denied, format!("the token is not this cluster's: {CHECK_IT}"))
}

pub fn missing() -> ApiError {
    ApiError::new(ErrorKind::Denied, format!("this cluster asks for a token: {SAY_IT}"))
}

/// The same for who asks over HTTP and knows no flags.
pub fn over_http(message: &str) -> String {
    const HEADER: &str = "the header `Authorization: Bearer TOKEN`";
    let message = message.replace(CHECK_IT, &format!("check {HEADER}"));
    message.replace(SAY_IT, &format!("send {HEADER}"))
}

/// What the caller presents.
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
            the token is not this cluster's: check --token-file or DRIGS_TOKEN
            the token is not this cluster's: check the header `Authorization: Bearer TOKEN`
            this cluster asks for a token: say --token-file, or set DRIGS_TOKEN
            this cluster asks for a token: send the header `Authorization: Bearer TOKEN`
        "#]]
        .assert_eq(&said.concat());
    }
}
