//! Tests of creating, exchanging and revoking access tokens.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn a_token_name_is_reusable_after_expiry() {
    check(
        "token ann first for 1h
         token ann first for 1h
         token ann second
         +1h
         token ann second
         revoke ann
         revoke ann",
        expect![[r#"
            tokens changed
            token ann first for 1h: nothing
            token ann second: NO, token `ann` already exists; choose another --name, or run `drigs token delete ann`
            tokens changed
            tokens changed
            revoke ann: NO, no token `ann`; `drigs token list` lists them
        "#]],
    );
}

#[test]
fn a_join_token_is_exchanged_for_one_worker_token() {
    check(
        "join rack secret for 1h uses 2
         token ann secret
         enrol 1 rack one
         enrol 1 rack one
         enrol 1 rack forged
         enrol 2 ann two
         enrol 2 nobody two
         enrol 2 rack two
         enrol 3 rack three
         enrol 2 rack two
         join later secret for 1h
         +1h
         enrol 3 later three
         revoke worker-00000000-0000-0000-0000-000000000001
         join again secret
         enrol 1 again anew",
        expect![[r#"
            tokens changed
            tokens changed
            tokens changed
            enrol 1 rack one: nothing
            enrol 1 rack forged: NO, token `worker-00000000-0000-0000-0000-000000000001` already exists; choose another --name, or run `drigs token delete worker-00000000-0000-0000-0000-000000000001`
            enrol 2 ann two: NO, join token `ann` is invalid, expired or used up; ask an admin for a new one
            enrol 2 nobody two: NO, join token `nobody` is invalid, expired or used up; ask an admin for a new one
            tokens changed
            enrol 3 rack three: NO, join token `rack` is invalid, expired or used up; ask an admin for a new one
            enrol 2 rack two: nothing
            tokens changed
            enrol 3 later three: NO, join token `later` is invalid, expired or used up; ask an admin for a new one
            tokens changed
            tokens changed
            tokens changed
        "#]],
    );
}
