//! Who is admitted, for every listener, bind address and authentication setting.

pub mod namespace;

use std::{fs, os::unix::fs::PermissionsExt as _};

use self::namespace::{EXTERNAL_V4, EXTERNAL_V6, Namespace};
use crate::lab::text;

const DENIED: i32 = 5;
const USAGE: i32 = 2;
const TOKEN_FILE: &str = "drigs-data/controller/token";

/// Each bind address, with the addresses at which clients reach it.
const BINDINGS: [(&str, &[&str]); 8] = [
    ("127.0.0.1", &["127.0.0.1", "[::ffff:127.0.0.1]"]),
    ("[::1]", &["[::1]"]),
    ("[::ffff:127.0.0.1]", &["127.0.0.1"]),
    ("0.0.0.0", &["127.0.0.1", EXTERNAL_V4]),
    ("[::]", &["127.0.0.1", "[::1]", EXTERNAL_V4, EXTERNAL_V6]),
    (EXTERNAL_V4, &[EXTERNAL_V4]),
    (EXTERNAL_V6, &[EXTERNAL_V6]),
    ("[::ffff:10.77.0.1]", &[EXTERNAL_V4]),
];

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Rights {
    None,
    User,
    Admin,
}

/// One call of each gRPC service: the rights that it needs, its method and more curl flags.
const GRPC_CALLS: [(Rights, &str, &str); 5] = [
    (Rights::User, "Controller/GetCluster", ""),
    (Rights::Admin, "Controller/ListTokens", ""),
    (Rights::Admin, "Controller/GetCluster", "-H drigs-passed-on:1"),
    (Rights::Admin, "Hub/Enrol", ""),
    (Rights::Admin, "Peer/Probe", "-H drigs-to:1"),
];

fn is_loopback(host: &str) -> bool {
    host.contains("127.0.0.1") || host == "[::1]"
}

fn bearer(token: &str) -> String {
    format!("-H 'Authorization: Bearer {}'", token.trim())
}

fn start_server(machine: &mut Namespace, user: &str, flags: &str) {
    machine.start("server", user, &format!("drigs server --gpus none {flags}"));
    machine.wait_for("drigs workers | grep READY");
}

fn post(machine: &Namespace, user: &str, url: &str, flags: &str) -> u16 {
    let curl = format!("curl -gsS -m 60 -o /dev/null -w '%{{http_code}}' -X POST {flags} '{url}'");
    machine.expect(0, user, &curl).parse().unwrap()
}

fn submit_over_http(machine: &Namespace, user: &str, url: &str, flags: &str) -> u16 {
    let body = r#"-H content-type:application/json -d '{"execution": {"entrypoint": "true"}, "hold": true}'"#;
    post(machine, user, url, &format!("{flags} {body}"))
}

fn http_rights(machine: &Namespace, user: &str, host: &str, flags: &str) -> Rights {
    let submit =
        |query| submit_over_http(machine, user, &format!("{host}:8000/v1/jobs{query}"), flags);
    match (submit(""), submit("?user=daemon")) {
        (401, 401) => Rights::None,
        (201, 403) => Rights::User,
        (201, 201) => Rights::Admin,
        statuses => panic!("{user} at {host} with `{flags}`: {statuses:?}"),
    }
}

#[track_caller]
fn check_grpc(machine: &Namespace, user: &str, host: &str, flags: &str, rights: Rights) {
    for (needed, method, more) in GRPC_CALLS {
        // Five zero bytes are an empty message. curl may report an error after a reply that arrives before the body is sent.
        let curl = format!(
            "head -c 5 /dev/zero | curl -gsS -m 60 --http2-prior-knowledge -D - -o /dev/null --data-binary @- \
             -H content-type:application/grpc {flags} {more} '{host}:7070/drigs.v1.{method}'"
        );
        let mut status = None;
        crate::lab::wait_until(&curl, || {
            let reply = text(&machine.run(user, &curl));
            status =
                reply.lines().find_map(|line| line.strip_prefix("grpc-status: ")?.parse().ok());
            status.is_some()
        });
        let code = tonic::Code::from_i32(status.unwrap());
        let expected = match rights >= needed {
            true => [tonic::Code::Ok, tonic::Code::InvalidArgument],
            false => [tonic::Code::PermissionDenied, tonic::Code::Unauthenticated],
        };
        assert!(expected.contains(&code), "{user} with {rights:?} rights got {code:?}: {curl}");
    }
}

/// Checks both listeners at every address, for a setting under which only the caller's token matters.
fn check_all_bindings(setting: &str, callers: &[(&str, &str, Rights)]) {
    for (bind, hosts) in BINDINGS {
        let Some(mut machine) = Namespace::new() else { return };
        let command =
            format!("drigs controller --listen '{bind}:7070' --http '{bind}:8000' {setting}");
        machine.start("controller", "root", &command);
        machine.wait_for(&format!("curl -gfs '{}:8000/v1/health'", hosts[0]));
        assert!(!machine.path(TOKEN_FILE).exists());
        let warned = machine.read("controller.log").contains("can run commands");
        assert_eq!(warned, setting == "--insecure");
        for host in hosts {
            for &(user, flags, rights) in callers {
                assert_eq!(
                    http_rights(&machine, user, host, flags),
                    rights,
                    "{command}: {host} {flags}"
                );
                check_grpc(&machine, user, host, flags, rights);
            }
        }
    }
}

#[test]
fn with_a_secret_every_caller_needs_a_token() {
    let callers = [
        ("root", "", Rights::None),
        ("root", &bearer("wrong"), Rights::None),
        ("nobody", &bearer("s3cret"), Rights::Admin),
    ];
    check_all_bindings("--tls off --token s3cret", &callers);
}

#[test]
fn insecure_admits_every_caller_unless_there_is_a_secret() {
    check_all_bindings("--insecure", &[("nobody", "", Rights::Admin)]);
    check_all_bindings("--insecure --tls off --token s3cret", &[("root", "", Rights::None)]);
}

#[test]
fn by_default_loopback_callers_are_identified_by_uid_and_others_need_a_token() {
    for (bind, hosts) in BINDINGS {
        let Some(mut machine) = Namespace::new() else { return };
        let mut listen = format!("--listen '{bind}:7070'");
        if !is_loopback(bind) {
            for role in ["controller", "server"] {
                let error =
                    machine.expect(USAGE, "root", &format!("timeout 60 drigs {role} {listen}"));
                assert!(error.contains("--token-file"), "{error}");
            }
            listen.clear();
        }
        machine.start(
            "controller",
            "root",
            &format!("drigs controller {listen} --http '{bind}:8000'"),
        );
        machine.wait_for(&format!("curl -gfs '{}:8000/v1/health'", hosts[0]));
        assert_eq!(machine.path(TOKEN_FILE).exists(), !is_loopback(bind), "{bind}");
        for host in hosts {
            for (user, flags, local_rights) in [
                ("root", "", Rights::Admin),
                ("nobody", "", Rights::User),
                ("nobody", &bearer("wrong"), Rights::User),
            ] {
                let rights = if is_loopback(host) { local_rights } else { Rights::None };
                assert_eq!(
                    http_rights(&machine, user, host, flags),
                    rights,
                    "{bind}: {user} at {host}"
                );
                if is_loopback(bind) {
                    check_grpc(&machine, user, host, flags, rights);
                }
            }
            if !is_loopback(bind) {
                let token = bearer(&machine.read(TOKEN_FILE));
                assert_eq!(http_rights(&machine, "nobody", host, &token), Rights::Admin);
            }
        }
    }
}

#[test]
fn an_exposed_server_generates_a_private_token_and_its_owner_needs_no_setup() {
    let Some(mut machine) = Namespace::new() else { return };
    let flags = "--host 0.0.0.0 --port 8000 --run-as agent";
    start_server(&mut machine, "root", flags);
    let (path, token) = (machine.path(TOKEN_FILE), machine.read(TOKEN_FILE));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let log = machine.read("server.log");
    assert!(log.contains(path.to_str().unwrap()) && !log.contains(token.trim()), "{log}");

    machine.expect(0, "root", "cd /; timeout 60 drigs submit --wait -- true");
    let python =
        "import drigs; client = drigs.Client(); print(client.wait(client.submit(['true'])).status)";
    let status = machine.expect(0, "root", &format!("timeout 60 python3 -c \"{python}\""));
    assert!(status.contains("COMPLETED"), "{status}");
    assert_eq!(http_rights(&machine, "root", EXTERNAL_V4, ""), Rights::None);

    machine.expect(0, "root", "drigs token create --user ann >ann");
    let ann = bearer(&machine.read("ann"));
    assert_eq!(http_rights(&machine, "root", EXTERNAL_V4, &ann), Rights::User);

    machine.stop("server", "TERM");
    start_server(&mut machine, "root", flags);
    assert_eq!(http_rights(&machine, "root", EXTERNAL_V4, &bearer(&token)), Rights::Admin);
    machine.stop("server", "TERM");
    fs::write(&path, "").unwrap();
    let error = machine.expect(1, "root", "timeout 60 drigs controller --http 0.0.0.0:8000");
    assert!(error.contains("delete its file"), "{error}");
}

#[test]
fn a_local_user_acts_only_as_that_user() {
    let Some(mut machine) = Namespace::new() else { return };
    start_server(&mut machine, "root", "");
    machine.expect(0, "nobody", "timeout 60 drigs submit --wait -u nobody -C / -- id -un");
    machine.expect(0, "nobody", "USER=daemon timeout 60 drigs submit --wait -C / -- id -un");
    assert_eq!(machine.expect(0, "nobody", "drigs logs 1; drigs logs 2"), "nobody\nnobody\n");

    machine.expect(0, "daemon", "drigs submit --hold -- true");
    for command in [
        "submit -u daemon -- id -un",
        "cancel 3",
        "release 3",
        "token create --user nobody --role admin",
        "worker drain $(uname -n)",
        "policy set fifo",
        "cluster backup backup.drigs",
    ] {
        machine.expect(DENIED, "nobody", &format!("drigs {command}"));
    }
    assert_eq!(post(&machine, "nobody", "127.0.0.1:8000/v1/jobs/3/cancel", ""), 403);
    machine.expect(0, "daemon", "drigs cancel 3");
    assert!(machine.read("server.log").contains("nobody (uid 65534)"));

    let worker = "drigs worker --join 127.0.0.1:7070 --gpus none --name guest --data-dir guest";
    machine.start("worker", "nobody", worker);
    machine.wait_for("grep 'needs a join token' worker.log");
    machine.stop("worker", "TERM");
    machine.expect(0, "root", "drigs token create --role worker >join; chmod 644 join");
    machine.start("worker", "nobody", &format!("{worker} --token-file join"));
    machine.wait_for("drigs workers | grep guest");
    machine.stop("server", "TERM");
}

#[test]
fn other_users_need_a_token_where_their_jobs_would_run_as_the_owner() {
    for (owner, flags, code) in [
        ("daemon", "", DENIED),
        ("root", "--run-as agent", DENIED),
        ("root", "--run-as root", DENIED),
        ("root", "--run-as daemon", 0),
    ] {
        let Some(mut machine) = Namespace::new() else { return };
        start_server(&mut machine, owner, flags);
        let submit = "drigs submit --hold -- true";
        machine.expect(0, owner, submit);
        machine.expect(0, "nobody", "drigs jobs");
        machine.expect(code, "nobody", submit);
        machine.wait_for("drigs token create --user nobody >token; chmod 644 token");
        machine.expect(0, "nobody", &format!("DRIGS_TOKEN_FILE=token {submit}"));
        machine.stop("server", "TERM");
    }
}

#[test]
fn followers_without_a_secret_check_calls_before_forwarding_them() {
    let Some(mut machine) = Namespace::new() else { return };
    for id in 1..=3 {
        let command = format!(
            "drigs controller --id {id} --data-dir c{id} --listen 127.0.0.{id}:7070 --http 127.0.0.{id}:8000 \
             --peers 1=127.0.0.1:7070,2=127.0.0.2:7070,3=127.0.0.3:7070"
        );
        machine.start(&format!("c{id}"), "root", &command);
    }
    for id in 1..=3 {
        machine.wait_for(&format!("curl -fs 127.0.0.{id}:8000/v1/health"));
        let submit = format!("drigs -H 127.0.0.{id}:7070 --deadline 60s submit --hold");
        machine.expect(0, "nobody", &format!("{submit} -- true"));
        machine.expect(DENIED, "nobody", &format!("{submit} -u daemon -- true"));
    }
}

#[test]
fn web_pages_and_proxied_callers_do_not_inherit_the_local_users_rights() {
    let Some(mut machine) = Namespace::new() else { return };
    machine.start("controller", "root", "drigs controller --http '[::]:8000'");
    machine.wait_for("curl -fs 127.0.0.1:8000/v1/health");
    let (valid, wrong) = (bearer(&machine.read(TOKEN_FILE)), bearer("wrong"));
    for (header, expected) in [
        ("Origin: http://127.0.0.1:8000", [201, 201, 201]),
        ("Origin: http://other.test", [403, 401, 201]),
        ("Sec-Fetch-Site: same-site", [403, 401, 201]),
        ("Host: rebound.test:8000", [403, 401, 201]),
        ("X-Forwarded-For: 10.77.0.1", [401, 401, 201]),
        ("Forwarded: for=127.0.0.1", [401, 401, 201]),
    ] {
        let statuses = ["", &wrong, &valid].map(|token| {
            let flags = format!("-H '{header}' {token}");
            submit_over_http(&machine, "root", "127.0.0.1:8000/v1/jobs", &flags)
        });
        assert_eq!(statuses, expected, "{header}");
    }
    for flags in ["-H origin:http://other.test", "-H x-forwarded-for:10.77.0.1"] {
        check_grpc(&machine, "root", "127.0.0.1", flags, Rights::None);
    }
}

#[test]
fn exported_values_are_shown_only_to_the_owner_and_admins() {
    let Some(mut machine) = Namespace::new() else { return };
    start_server(&mut machine, "root", "");
    machine.expect(0, "root", "drigs settings set --private-jobs false");
    let submit = "PRIVATE=hunter2 timeout 60 drigs submit --wait --export ALL -C / -- sh -c 'test ${#PRIVATE} = 7'";
    machine.expect(0, "daemon", submit);
    let read_everything = r#"
        for command in 'inspect 1' 'inspect 1.0' 'inspect 1 --stale' 'jobs --all' 'explain 1' events; do drigs $command -o json; done
        for path in jobs jobs/1 jobs/1/tasks jobs/1/explain jobs/1/diagnose jobs/1/wait events; do
            curl -fsS -H "X-API-Key: $DRIGS_TOKEN" 127.0.0.1:8000/v1/$path
        done"#;
    for (user, token_flags, is_shown) in [
        ("daemon", None, true),
        ("root", None, true),
        ("nobody", None, false),
        ("nobody", Some("--user daemon"), true),
        ("nobody", Some("--user ann --role admin"), true),
        ("root", Some("--user ann"), false),
        ("root", Some("--user ann --role viewer"), false),
    ] {
        let token = token_flags.map_or_else(String::new, |flags| {
            machine.expect(0, "root", &format!("drigs token create {flags} 2>/dev/null"))
        });
        let shown =
            machine.expect(0, user, &format!("export DRIGS_TOKEN={token}{read_everything}"));
        assert!(shown.contains("PRIVATE"), "{shown}");
        assert_eq!(shown.contains("hunter2"), is_shown, "{user} with {token_flags:?}: {shown}");
    }
    machine.stop("server", "TERM");
}
