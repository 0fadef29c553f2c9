//! Requests every route and call as every caller who lacks the permission.

use std::{collections::BTreeSet, net::SocketAddr};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use drigs_core::model::{JobId, Role};
use serde_json::Value;
use tonic::Code;

use super::{
    Attack, Fixture,
    wire::{self, Call},
    workers::Victim,
};

/// A caller with a valid token, an invalid token or none.
#[derive(Clone, Debug)]
pub struct Caller {
    pub name: &'static str,
    pub token: Option<String>,
    pub identity: Identity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    Anonymous,
    Worker,
    User(Role),
}

/// The identity that an endpoint requires.
#[derive(Clone, Copy, Debug)]
enum Required {
    User(Role),
    Worker,
    /// The worker that runs the job, which is none of the callers.
    AssignedWorker,
    Controller,
}

/// One line of `surface.txt`.
pub struct Row {
    required: Required,
    /// `GET /v1/jobs`, or `Controller/ListJobs`.
    pub endpoint: String,
    pub body: String,
}

const TABLE: &str = include_str!("surface.txt");

impl Required {
    fn allows(self, identity: Identity) -> bool {
        match (self, identity) {
            (Required::User(min), Identity::User(role)) => role >= min,
            (Required::Worker, Identity::Worker) => true,
            (
                Required::User(_)
                | Required::Worker
                | Required::AssignedWorker
                | Required::Controller,
                _,
            ) => false,
        }
    }
}

impl Row {
    pub fn parse(line: &str) -> Row {
        let (required, rest) = line.split_once(' ').expect("WHO WHAT");
        let required = match required {
            "worker" => Required::Worker,
            "assigned" => Required::AssignedWorker,
            "controller" => Required::Controller,
            role => Required::User(role.parse().expect("a valid role")),
        };
        let (endpoint, body) = rest
            .split_once(" {")
            .map_or((rest, String::new()), |(endpoint, body)| (endpoint, format!("{{{body}")));
        Row { required, endpoint: endpoint.trim().to_owned(), body }
    }

    /// Returns the endpoint with values for its parameters.
    pub fn endpoint_for(&self, job: JobId) -> String {
        let endpoint =
            self.endpoint.replace("{id}", &job.to_string()).replace("{worker}", "worker-1");
        endpoint.replace("{name}", "default").replace("{user}", "bob")
    }

    pub fn is_route(&self) -> bool {
        self.endpoint.contains(" /")
    }
}

/// # Panics
/// If a route or call is missing from `surface.txt`.
pub async fn rows(http: SocketAddr, victim: &Victim) -> Vec<Row> {
    let Victim { uuid, attempt, .. } = victim;
    let table = TABLE
        .replace("$ATTEMPT", &format!(r#"{{"job": $JOB, "number": {}}}"#, attempt.number))
        .replace("$WORKER", &format!(r#""{}""#, BASE64_STANDARD.encode(uuid.as_bytes())));
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rows: Vec<Row> = lines.map(Row::parse).collect();
    let known: BTreeSet<&str> = rows.iter().map(|row| row.endpoint.as_str()).collect();
    let served = routes(http).await.into_iter().chain(calls());
    let served: BTreeSet<String> = served.collect();
    let served: BTreeSet<&str> = served.iter().map(String::as_str).collect();
    assert_eq!(known, served, "surface.txt has a line for each route and each call");
    rows
}

pub async fn attacks(fixture: &Fixture) -> Vec<Attack> {
    let mut attacks = Vec::new();
    for row in &rows(fixture.http, &fixture.victim).await {
        for caller in fixture.callers.iter().filter(|caller| !row.required.allows(caller.identity))
        {
            attacks.push(match row.is_route() {
                true => route(fixture, row, caller),
                false => call(fixture, row, caller),
            });
        }
        if row.endpoint.starts_with("Controller/") || row.endpoint == "Streams/Open" {
            attacks.push(forwarded(fixture, row));
        }
        attacks.extend(unparsed(fixture, row));
        if row.endpoint.starts_with("Peer/") {
            attacks.extend(misaddressed(fixture, row));
        }
    }
    attacks
}

async fn routes(http: SocketAddr) -> Vec<String> {
    let request = b"GET /openapi.json HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let reply = wire::send_raw(http, request).await;
    let (_, body) = reply.text.split_once("\r\n\r\n").expect("an answer has a body");
    let described: Value = serde_json::from_str(body).expect("the description is JSON");
    let paths = described["paths"].as_object().expect("an object of paths");
    let routes_of = |(path, methods): (&String, &Value)| {
        let methods = methods.as_object().expect("a path has methods").keys();
        methods.map(|method| format!("{} {path}", method.to_uppercase())).collect::<Vec<_>>()
    };
    paths.iter().flat_map(routes_of).collect()
}

fn calls() -> Vec<String> {
    let services: Vec<_> = wire::descriptors().services().collect();
    let methods_of = |service: &prost_reflect::ServiceDescriptor| {
        let methods = service.methods();
        methods.map(|method| format!("{}/{}", service.name(), method.name())).collect::<Vec<_>>()
    };
    services.iter().flat_map(methods_of).collect()
}

fn route(fixture: &Fixture, row: &Row, caller: &Caller) -> Attack {
    let endpoint = row.endpoint_for(fixture.job);
    let mut request = format!("{endpoint} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n");
    if let Some(token) = &caller.token {
        request += &format!("X-API-Key: {token}\r\n");
    }
    let body = &row.body;
    request += "Content-Type: application/json\r\n";
    request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    let http = fixture.http;
    Attack::new(format!("{endpoint} by {}", caller.name), async move {
        let reply = wire::send_raw(http, request.as_bytes()).await;
        match reply.statuses[..] {
            [401 | 403] => Ok(()),
            _ => Err(reply.text),
        }
    })
}

fn call(fixture: &Fixture, row: &Row, caller: &Caller) -> Attack {
    let call = build_call(fixture, row).with_token(caller.token.as_deref());
    refused(fixture, format!("{} by {}", row.endpoint, caller.name), call, is_denial)
}

/// Malformed bodies from callers who lack the role. They are denied, and not reported as malformed, because they are not parsed.
fn unparsed(fixture: &Fixture, row: &Row) -> Vec<Attack> {
    // A viewer may make these calls for some jobs, which the request names.
    let depends_on_request =
        ["Controller/ListBlobs", "Blobs/CallBlobs", "Streams/Open", "JobSecrets/Fetch"];
    let denies_viewers = !row.required.allows(Identity::User(Role::Viewer))
        && !depends_on_request.contains(&row.endpoint.as_str());
    let callers = ["nobody"].into_iter().chain(denies_viewers.then_some("a viewer"));
    let attack = |caller: &Caller| match row.is_route() {
        true => route(
            fixture,
            &Row { body: String::from("{["), endpoint: row.endpoint.clone(), ..*row },
            caller,
        ),
        false => {
            let call = Call { message: vec![0xff; 100], ..build_call(fixture, row) };
            let name = format!("malformed {} by {}", row.endpoint, caller.name);
            refused(fixture, name, call.with_token(caller.token.as_deref()), is_denial)
        }
    };
    callers.map(|name| attack(fixture.caller(name))).collect()
}

/// Only controllers may mark a call as forwarded, and so already authorized.
fn forwarded(fixture: &Fixture, row: &Row) -> Attack {
    let admin = fixture.caller("an admin").token.as_deref();
    let call = build_call(fixture, row).with_token(admin).with("drigs-passed-on", "1");
    refused(fixture, format!("{} marked as forwarded", row.endpoint), call, is_denial)
}

/// Peer calls with the right secret, but the wrong destination controller or cluster id.
fn misaddressed(fixture: &Fixture, row: &Row) -> Vec<Attack> {
    let peer_call = |to: u64, cluster: &str| {
        let call = Call::new(&row.endpoint, &row.body).with_token(Some(&fixture.secret));
        call.with("drigs-from", 2).with("drigs-to", to).with("drigs-cluster", cluster)
    };
    let is_refusal: fn(Code) -> bool = |code| code == Code::FailedPrecondition;
    let other = format!("{} for another controller", row.endpoint);
    let mut attacks = vec![refused(fixture, other, peer_call(3, &fixture.cluster), is_refusal)];
    // Probe needs only the secret, not the cluster id.
    if row.endpoint != "Peer/Probe" {
        let foreign = format!("{} of another cluster", row.endpoint);
        attacks.push(refused(fixture, foreign, peer_call(1, "eve"), is_refusal));
    }
    attacks
}

fn build_call(fixture: &Fixture, row: &Row) -> Call {
    let call = Call::new(&row.endpoint, &row.body.replace("$JOB", &fixture.job.to_string()));
    match row.required {
        // Send all headers of a member except the secret.
        Required::Controller => {
            call.with("drigs-from", 2).with("drigs-to", 1).with("drigs-cluster", &fixture.cluster)
        }
        Required::User(_) | Required::Worker | Required::AssignedWorker => call,
    }
}

fn is_denial(code: Code) -> bool {
    matches!(code, Code::PermissionDenied | Code::Unauthenticated)
}

fn refused(fixture: &Fixture, name: String, call: Call, is_refusal: fn(Code) -> bool) -> Attack {
    let grpc = fixture.grpc.clone();
    Attack::new(name, async move {
        let status = call.send(&grpc).await;
        if is_refusal(status.code()) { Ok(()) } else { Err(format!("{status:?}")) }
    })
}
