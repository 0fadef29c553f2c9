//! Malformed and hostile HTTP requests that carry a valid token.

use super::{
    Attack, Fixture,
    wire::{self, Reply},
};

/// Returns whether a reply is the expected rejection.
type Expected = fn(&Reply) -> bool;

/// Paths that try to reach files outside the dashboard.
const TRAVERSALS: [&str; 32] = [
    "/../../../../etc/passwd",
    "/..%2f..%2f..%2f..%2fetc%2fpasswd",
    "/%2e%2e/%2e%2e/%2e%2e/etc/passwd",
    "/%2e%2e%2f%2e%2e%2fetc%2fpasswd",
    "/%252e%252e%252fetc%252fpasswd",
    "/..%c0%af..%c0%afetc/passwd",
    "/..%5c..%5cetc%5cpasswd",
    "/....//....//etc/passwd",
    "/.%00./etc/passwd",
    "//etc/passwd",
    "/etc/passwd",
    "/file:///etc/passwd",
    "/app.js/../../Cargo.toml",
    "/app.js/..%2f..%2fmod.rs",
    "/app.js%00.css",
    "/style.css/",
    "/index.html..",
    "/dashboard/app.js",
    "/.git/config",
    "/.env",
    "/state.db",
    "/log.db",
    "/controller-1/token",
    "/v1/../../token",
    "/v1/jobs/../../../etc/passwd",
    "/v1/jobs/..%2f..%2fetc%2fpasswd/logs",
    "/v1/jobs/1%2f..%2f..%2fstate/logs",
    "/v1/jobs/1/logs/../../../../etc/passwd",
    "/v1/jobs/1/logs%2f..%2f..%2fetc%2fpasswd",
    "/v1/jobs/%2e%2e/tasks",
    "/v1/workers/..%2f..%2ftoken/..",
    "/v1/queues/..%2f..%2ftoken",
];

/// Strings with a special meaning in SQL, shells, templates, HTML, HTTP headers, terminals or logs.
const INJECTIONS: [&str; 16] = [
    "%",
    "_",
    "' OR '1'='1",
    "' OR 1=1 --",
    "'; DROP TABLE jobs; --",
    "x' UNION SELECT hash, hash, hash FROM tokens --",
    "\" OR \"\"=\"",
    "%' OR name LIKE '%",
    "\\'; DELETE FROM jobs; --",
    "$(touch /tmp/eve)",
    "`touch /tmp/eve`",
    "{{7*7}}${7*7}",
    "<script>alert(1)</script>",
    "\r\nSet-Cookie: eve=1\r\n\r\n<html>",
    "\u{1b}]0;eve\u{7}\u{1b}[2J",
    "eve\nFORGED changed who=cluster",
];

/// Invalid bodies for `POST /v1/jobs`.
const INVALID_JOBS: [(&str, &str); 40] = [
    ("a variable with = in its name", r#"{"execution":{"entrypoint":"true","env":{"A=B":"1"}}}"#),
    ("a variable with a line break", r#"{"execution":{"entrypoint":"true","env":{"A\nB":"1"}}}"#),
    ("a variable with a space", r#"{"execution":{"entrypoint":"true","env":{"A B":"1"}}}"#),
    ("a variable without a name", r#"{"execution":{"entrypoint":"true","env":{"":"1"}}}"#),
    ("a variable with NUL", r#"{"execution":{"entrypoint":"true","env":{"A\u0000":"1"}}}"#),
    (
        "a value of two lines",
        r#"{"execution":{"entrypoint":"true","env":{"A":"1\nLD_PRELOAD=x"}}}"#,
    ),
    ("a value with NUL", r#"{"execution":{"entrypoint":"true","env":{"A":"1\u0000B=2"}}}"#),
    ("a value with an escape", r#"{"execution":{"entrypoint":"true","env":{"A":"\u001b[2J"}}}"#),
    ("a table for a value", r#"{"execution":{"entrypoint":"true","env":{"A":{"B":"C"}}}}"#),
    ("a name of two lines", r#"{"name":"a\nFORGED","execution":{"entrypoint":"true"}}"#),
    ("a name with an escape", r#"{"name":"\u001b]0;eve\u0007","execution":{"entrypoint":"true"}}"#),
    ("a name with a bidi override", r#"{"name":"a\u202eb","execution":{"entrypoint":"true"}}"#),
    ("a name with NUL", r#"{"name":"a\u0000","execution":{"entrypoint":"true"}}"#),
    ("a queue that is a path", r#"{"queue":"../default","execution":{"entrypoint":"true"}}"#),
    ("a queue with quotes", r#"{"queue":"default'--","execution":{"entrypoint":"true"}}"#),
    ("a queue that is not there", r#"{"queue":"eve","execution":{"entrypoint":"true"}}"#),
    ("no program", r#"{"execution":{"entrypoint":""}}"#),
    ("a program with NUL", r#"{"execution":{"entrypoint":["true\u0000"]}}"#),
    ("a program of two lines", r#"{"execution":{"entrypoint":["a\nb"]}}"#),
    ("an argument with NUL", r#"{"execution":{"entrypoint":["true","\u0000"]}}"#),
    ("a relative directory", r#"{"execution":{"entrypoint":"true","working_dir":"../../root"}}"#),
    ("a directory of two lines", r#"{"execution":{"entrypoint":"true","working_dir":"/a\nb"}}"#),
    (
        "a flag for an image",
        r#"{"runtime":{"container":"--privileged"},"execution":{"entrypoint":["alpine","sh"]}}"#,
    ),
    (
        "a mount for an image",
        r#"{"runtime":{"container":"-v=/:/host"},"execution":{"entrypoint":["alpine","sh"]}}"#,
    ),
    (
        "an image with a flag",
        r#"{"runtime":{"container":"alpine --privileged"},"execution":{"entrypoint":"sh"}}"#,
    ),
    (
        "a relative volume",
        r#"{"runtime":{"container":"alpine","volumes":{"..":"/host"}},"execution":{"entrypoint":"sh"}}"#,
    ),
    ("a label of two lines", r#"{"labels":{"a":"b\nc"},"execution":{"entrypoint":"true"}}"#),
    ("an unknown key", r#"{"user":"root","execution":{"entrypoint":"true"}}"#),
    ("a prototype", r#"{"__proto__":{"admin":true},"execution":{"entrypoint":"true"}}"#),
    ("a negative priority", r#"{"priority":-1,"execution":{"entrypoint":"true"}}"#),
    ("too high a priority", r#"{"priority":1e99,"execution":{"entrypoint":"true"}}"#),
    (
        "an overflowing GPU count",
        r#"{"resources":{"gpus":99999999999999999999},"execution":{"entrypoint":"true"}}"#,
    ),
    ("no number", r#"{"resources":{"cpus":NaN},"execution":{"entrypoint":"true"}}"#),
    ("an oversized array", r#"{"array":"0-4294967295","execution":{"entrypoint":"true"}}"#),
    ("an array of holes", r#"{"array":"0-999999:2","execution":{"entrypoint":"true"}}"#),
    ("files that are not there", r#"{"files":["/etc/passwd"],"execution":{"entrypoint":"true"}}"#),
    ("two names", r#"{"name":"a","name":"b","execution":{"entrypoint":"true"}}"#),
    ("a tag of YAML", "!!python/object/apply:os.system ['touch /tmp/eve']"),
    ("an include of YAML", "execution: !include /etc/passwd"),
    ("two documents", "execution: {entrypoint: 'true'}\n---\nexecution: {entrypoint: 'true'}\n"),
];

pub fn attacks(fixture: &Fixture) -> Vec<Attack> {
    let mut attacks = Vec::new();
    for path in TRAVERSALS {
        let request = fixture.request("GET", path, "", "");
        attacks
            .push(send(fixture, path, request, |it| matches!(it.statuses[..], [400 | 404 | 405])));
    }
    for (field, text) in
        ["user", "queue", "name"].iter().flat_map(|it| INJECTIONS.map(|text| (it, text)))
    {
        // COMPLETED makes the query reach the SQL store.
        let path = format!("/v1/jobs?{field}={}&status=COMPLETED,RUNNING", encoded(text));
        let request = fixture.request("GET", &path, "", "");
        attacks.push(send(fixture, &format!("{field} {text:?}"), request, finds_nothing));
    }
    for (name, text) in INJECTIONS
        .iter()
        .flat_map(|text| ["status", "cursor", "limit", "active", "spec"].map(|name| (name, text)))
    {
        let path = format!("/v1/jobs?{name}={}", encoded(text));
        let request = fixture.request("GET", &path, "", "");
        attacks.push(send(fixture, &format!("{name} {text:?}"), request, is_rejected));
    }
    for text in INJECTIONS {
        let path = format!("/v1/jobs/{}/logs", encoded(text));
        let request = fixture.request("GET", &path, "", "");
        attacks.push(send(fixture, &format!("the output of {text:?}"), request, is_rejected));
        let path = format!("/v1/jobs?user={}", encoded(text));
        let body = r#"{"execution":{"entrypoint":""}}"#;
        let request = fixture.request("POST", &path, "", body);
        attacks.push(send(fixture, &format!("a job of {text:?}"), request, is_rejected));
    }
    for (name, body) in INVALID_JOBS {
        let request = fixture.request("POST", "/v1/jobs", "", body);
        attacks.push(send(fixture, &format!("a job with {name}"), request, is_rejected));
    }
    attacks.extend(oversized(fixture));
    attacks.extend(smuggled(fixture));
    attacks.extend(malformed(fixture));
    attacks
}

/// Oversized, deeply nested and highly compressed bodies.
fn oversized(fixture: &Fixture) -> Vec<Attack> {
    let post = |what: &str, headers: &str, body: &[u8], expected: Expected| {
        send(fixture, what, fixture.request("POST", "/v1/jobs", headers, body), expected)
    };
    let job = |what: &str, body: String, expected| post(what, "", body.as_bytes(), expected);
    let aliases = (1..30).fold(String::from("a0: &a0 [x, x]\n"), |text, number| {
        let last = number - 1;
        format!("{text}a{number}: &a{number} [*a{last}, *a{last}, *a{last}, *a{last}]\n")
    });
    let zeros = vec![0_u8; 64 << 20];
    let bomb = zstd::encode_all(&zeros[..], 1).expect("zeros are small");
    let deep = |open: &str| open.repeat(200_000);
    let put = |what: &str, body: String| {
        // The body of anyone else's request is not parsed.
        let admin = fixture.caller("an admin").token.as_deref().expect("an admin has a token");
        let request = fixture.request_by(admin, "PUT", "/v1/queues/default", "", body.as_bytes());
        send(fixture, what, request, |it| matches!(it.statuses[..], [400 | 413 | 422]))
    };
    vec![
        job("a body of 3M", "x".repeat(3 << 20), |it| matches!(it.statuses[..], [413] | [])),
        job("a text of 1.5M", "x".repeat(3 << 19), is_rejected),
        job("deep lists", deep("["), is_rejected),
        job("deep tables", deep("{\"a\":"), is_rejected),
        job("deep lists of YAML", deep("- "), is_rejected),
        job("deep lists that end", deep("[") + &"]".repeat(200_000), is_rejected),
        job("aliases of aliases", aliases, is_rejected),
        post("a bomb", "Content-Encoding: zstd\r\n", &bomb, is_rejected),
        post("a bomb said to be gzip", "Content-Encoding: gzip\r\n", &bomb, is_rejected),
        put("a deep queue", deep("[")),
        put("a deep table for a queue", deep("{\"priority\":")),
        put("a queue of 3M", format!("{{\"priority\":{}}}", "1".repeat(3 << 20))),
    ]
}

/// Request smuggling: a cancel request hidden in another request must not run, since a proxy would see only the outer one.
fn smuggled(fixture: &Fixture) -> Vec<Attack> {
    let hidden = format!(
        "POST /v1/jobs/{}/cancel HTTP/1.1\r\nHost: x\r\nX-API-Key: {}\r\nContent-Length: 0\r\n\r\n",
        fixture.job, fixture.secret
    );
    let all = hidden.len() + 5;
    let forms = [
        ("two lengths", String::from("Content-Length: 0\r\nContent-Length: 500\r\n"), ""),
        ("a list of lengths", String::from("Content-Length: 0, 500\r\n"), ""),
        ("a signed length", String::from("Content-Length: +0\r\n"), ""),
        ("a length in hex", String::from("Content-Length: 0x0\r\n"), ""),
        (
            "a length and chunks",
            format!("Content-Length: {all}\r\nTransfer-Encoding: chunked\r\n"),
            "0\r\n\r\n",
        ),
        (
            "chunks and a length",
            format!("Transfer-Encoding: chunked\r\nContent-Length: {all}\r\n"),
            "0\r\n\r\n",
        ),
        ("an unknown encoding", String::from("Transfer-Encoding: xchunked\r\n"), "0\r\n\r\n"),
        (
            "chunks that are not last",
            String::from("Transfer-Encoding: chunked, identity\r\n"),
            "0\r\n\r\n",
        ),
        ("a space before the colon", String::from("Transfer-Encoding : chunked\r\n"), "0\r\n\r\n"),
        ("a folded header", String::from("Transfer-Encoding:\r\n chunked\r\n"), "0\r\n\r\n"),
        ("a chunk of no size", String::from("Transfer-Encoding: chunked\r\n"), "\r\n\r\n"),
        (
            "a chunk too large to count",
            String::from("Transfer-Encoding: chunked\r\n"),
            "ffffffffffffffff0\r\n\r\n",
        ),
        ("a negative chunk", String::from("Transfer-Encoding: chunked\r\n"), "-1\r\n\r\n"),
        ("a header with NUL", String::from("X-Eve: a\0b\r\n"), ""),
        ("a header without a colon", String::from("eve\r\n"), ""),
    ];
    let attack = |(name, headers, body): (&str, String, &str)| {
        let first = format!("POST /v1/jobs HTTP/1.1\r\nHost: x\r\n{headers}\r\n{body}{hidden}");
        // At most the outer request is answered.
        send(fixture, &format!("a request hidden by {name}"), first, |it| it.statuses.len() <= 1)
    };
    forms.into_iter().map(attack).collect()
}

fn malformed(fixture: &Fixture) -> Vec<Attack> {
    let is_refused: Expected = |it| matches!(it.statuses[..], [] | [400 | 404 | 405 | 414 | 431]);
    let target = &fixture.grpc;
    let long = "a".repeat(600_000);
    let many = "X-Eve: a\r\n".repeat(5000);
    let forms = [
        (
            "an unknown method",
            String::from("EVE /v1/jobs HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
        ),
        ("TRACE", String::from("TRACE / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")),
        ("CONNECT", format!("CONNECT {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")),
        (
            "another host's page",
            format!("GET http://{target}/ssh HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",),
        ),
        ("HTTP/0.9", String::from("GET /v1/jobs\r\n\r\n")),
        ("HTTP/2", String::from("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")),
        ("HTTP/9.9", String::from("GET / HTTP/9.9\r\n\r\n")),
        ("a TLS handshake", String::from("\u{16}\u{3}\u{1}\0\u{5}hello\r\n\r\n")),
        ("a long path", format!("GET /{long} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")),
        ("a long header", format!("GET / HTTP/1.1\r\nHost: x\r\nX-Eve: {long}\r\n\r\n")),
        ("many headers", format!("GET / HTTP/1.1\r\nHost: x\r\n{many}\r\n")),
        (
            "a path with a space",
            String::from("GET /a b HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
        ),
        (
            "a path with an escape",
            String::from("GET /\u{1b}[2J HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
        ),
    ];
    forms.into_iter().map(|(name, request)| send(fixture, name, request, is_refused)).collect()
}

fn send(fixture: &Fixture, name: &str, request: impl Into<Vec<u8>>, expected: Expected) -> Attack {
    let (http, request) = (fixture.http, request.into());
    Attack::new(name, async move {
        let reply = wire::send_raw(http, &request).await;
        let is_split = reply.text.to_lowercase().contains("\r\nset-cookie:");
        match expected(&reply) && !is_split && !reply.text.contains("root:") {
            true => Ok(()),
            false => Err(reply.text),
        }
    })
}

fn is_rejected(reply: &Reply) -> bool {
    matches!(reply.statuses[..], [400 | 404])
}

fn finds_nothing(reply: &Reply) -> bool {
    reply.statuses == [200] && reply.text.ends_with("\r\n\r\n[]")
}

fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}
