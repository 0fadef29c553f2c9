//! Requests every route and call as every caller who lacks the permission.

use std::{collections::BTreeSet, net::SocketAddr};

use drigs::model::Role;
use serde_json::Value;
use tonic::Code;

use super::{
    Attack, Scene,
    wire::{self, Call},
};

/// A caller with a valid token, an invalid token or none.
#[derive(Clone, Debug)]
pub struct Thief {
    pub name: &'static str,
    pub token: Option<String>,
    pub standing: Standing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Nobody,
    Worker,
    Person(Role),
}

/// The identity that an endpoint requires.
#[derive(Clone, Copy, Debug)]
enum Needed {
    Person(Role),
    Worker,
    Controller,
}

/// One line of `surface.txt`.
struct Row {
    needed: Needed,
    /// `GET /v1/jobs`, or `Controller/ListJobs`.
    what: String,
    body: String,
}

const TABLE: &str = include_str!("surface.txt");

impl Needed {
    fn lets(self, standing: Standing) -> bool {
        match (self, standing) {
            (Needed::Person(least), Standing::Person(role)) => role >= least,
            (Needed::Worker, Standing::Worker) => true,
            (Needed::Person(_) | Needed::Worker | Needed::Controller, _) => false,
        }
    }
}

impl Row {
    fn read(line: &str) -> Row {
        let (needed, rest) = line.split_once(' ').expect("WHO WHAT");
        let needed = match needed {
            "worker" => Needed::Worker,
            "controller" => Needed::Controller,
            role => Needed::Person(role.parse().expect("a valid role")),
        };
        let (what, body) = rest
            .split_once(" {")
            .map_or((rest, String::new()), |(what, body)| (what, format!("{{{body}")));
        Row { needed, what: what.trim().to_owned(), body }
    }

    fn is_route(&self) -> bool {
        self.what.contains(" /")
    }
}

/// # Panics
/// If a route or call is missing from `surface.txt`.
pub async fn attacks(scene: &Scene) -> Vec<Attack> {
    let lines = TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rows: Vec<Row> = lines.map(Row::read).collect();
    let known: BTreeSet<&str> = rows.iter().map(|row| row.what.as_str()).collect();
    let there = routes(scene.http).await.into_iter().chain(calls());
    let there: BTreeSet<String> = there.collect();
    let there: BTreeSet<&str> = there.iter().map(String::as_str).collect();
    assert_eq!(known, there, "surface.txt has a line for each route and each call");

    let mut attacks = Vec::new();
    for row in &rows {
        for thief in scene.thieves.iter().filter(|thief| !row.needed.lets(thief.standing)) {
            attacks.push(match row.is_route() {
                true => route(scene, row, thief),
                false => call(scene, row, thief),
            });
        }
        if row.what.starts_with("Controller/") {
            attacks.push(passed_on(scene, row));
        }
        if row.what.starts_with("Peer/") {
            attacks.extend(misled(scene, row));
        }
    }
    attacks
}

async fn routes(http: SocketAddr) -> Vec<String> {
    let asked = b"GET /openapi.json HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let reply = wire::say(http, asked).await;
    let (_, body) = reply.text.split_once("\r\n\r\n").expect("an answer has a body");
    let described: Value = serde_json::from_str(body).expect("the description is JSON");
    let paths = described["paths"].as_object().expect("an object of paths");
    let of = |(path, methods): (&String, &Value)| {
        let methods = methods.as_object().expect("a path has methods").keys();
        methods.map(|method| format!("{} {path}", method.to_uppercase())).collect::<Vec<_>>()
    };
    paths.iter().flat_map(of).collect()
}

fn calls() -> Vec<String> {
    let services: Vec<_> = wire::calls().services().collect();
    let of = |service: &prost_reflect::ServiceDescriptor| {
        let methods = service.methods();
        methods.map(|method| format!("{}/{}", service.name(), method.name())).collect::<Vec<_>>()
    };
    services.iter().flat_map(of).collect()
}

fn route(scene: &Scene, row: &Row, thief: &Thief) -> Attack {
    let job = scene.job.to_string();
    let what = row.what.replace("{id}", &job).replace("{worker}", "worker-1");
    let what = what.replace("{name}", "default");
    let mut request = format!("{what} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n");
    if let Some(token) = &thief.token {
        request += &format!("X-API-Key: {token}\r\n");
    }
    let body = &row.body;
    request += "Content-Type: application/json\r\n";
    request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    let http = scene.http;
    Attack::new(format!("{what} by {}", thief.name), async move {
        let reply = wire::say(http, request.as_bytes()).await;
        match reply.statuses[..] {
            [401 | 403] => Ok(()),
            _ => Err(reply.text),
        }
    })
}

fn call(scene: &Scene, row: &Row, thief: &Thief) -> Attack {
    let call = written(scene, row).by(thief.token.as_deref());
    refused(scene, format!("{} by {}", row.what, thief.name), call, is_denial)
}

/// Only controllers may mark a call as forwarded, and so already authorized.
fn passed_on(scene: &Scene, row: &Row) -> Attack {
    let admin = scene.thief("an admin").token.as_deref();
    let call = written(scene, row).by(admin).with("drigs-passed-on", "1");
    refused(scene, format!("{} marked as forwarded", row.what), call, is_denial)
}

/// Peer calls with the right secret, but the wrong destination controller or cluster id.
fn misled(scene: &Scene, row: &Row) -> Vec<Attack> {
    let of = |to: u64, cluster: &str| {
        let call = Call::new(&row.what, &row.body).by(Some(&scene.secret));
        call.with("drigs-from", 2).with("drigs-to", to).with("drigs-cluster", cluster)
    };
    let is_refusal: fn(Code) -> bool = |code| code == Code::FailedPrecondition;
    let other = format!("{} for another controller", row.what);
    let mut attacks = vec![refused(scene, other, of(3, &scene.cluster), is_refusal)];
    // Probe needs only the secret, not the cluster id.
    if row.what != "Peer/Probe" {
        let stranger = format!("{} of another cluster", row.what);
        attacks.push(refused(scene, stranger, of(1, "eve"), is_refusal));
    }
    attacks
}

fn written(scene: &Scene, row: &Row) -> Call {
    let call = Call::new(&row.what, &row.body.replace("$JOB", &scene.job.to_string()));
    match row.needed {
        // Send all headers of a member except the secret.
        Needed::Controller => {
            call.with("drigs-from", 2).with("drigs-to", 1).with("drigs-cluster", &scene.cluster)
        }
        Needed::Person(_) | Needed::Worker => call,
    }
}

fn is_denial(code: Code) -> bool {
    matches!(code, Code::PermissionDenied | Code::Unauthenticated)
}

fn refused(scene: &Scene, name: String, call: Call, is_refusal: fn(Code) -> bool) -> Attack {
    let grpc = scene.grpc.clone();
    Attack::new(name, async move {
        let status = call.make(&grpc).await;
        if is_refusal(status.code()) { Ok(()) } else { Err(format!("{status:?}")) }
    })
}
