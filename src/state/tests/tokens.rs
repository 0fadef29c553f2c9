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
            token ann second: NO, there is a token `ann` already: choose another --name, or `drigs token revoke ann` first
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
            enrol 1 rack forged: NO, there is a token `worker-00000000-0000-0000-0000-000000000001` already: choose another --name, or `drigs token revoke worker-00000000-0000-0000-0000-000000000001` first
            enrol 2 ann two: NO, the token `ann` lets nobody in any more: ask for another
            enrol 2 nobody two: NO, the token `nobody` lets nobody in any more: ask for another
            tokens changed
            enrol 3 rack three: NO, the token `rack` lets nobody in any more: ask for another
            enrol 2 rack two: nothing
            tokens changed
            enrol 3 later three: NO, the token `later` lets nobody in any more: ask for another
            tokens changed
            tokens changed
            tokens changed
        "#]],
    );
}
