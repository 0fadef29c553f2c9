//! With default settings, nobody but its owner, admins and its readers gets a job's code, variables, output or ports.
//!
//! Each part of a job has a marked value. Every caller makes every request of `surface.txt`, and the answers are searched for marks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Read as _,
    net::SocketAddr,
    process::Command,
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use drigs_client::api::{Api, BlobFilter, ErrorKind, blob::Scope};
use drigs_client::blob::Tree;
use drigs_core::model::{BlobHash, JobId, TaskState};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    CONCURRENCY, LINEARIZABLE,
    surface::{self, Row},
    victim,
    wire::{self, Call},
    workers::Worker,
};
use crate::access::{client, token};
use crate::lab::{DRIGS, Lab, TIMEOUT, text, wait_until};

/// What a reader gets. `mark_` precedes each name.
const SHARED: [&str; 5] = ["command", "output", "artifact", "checkpoint", "result"];
/// What only the owner gets, the secret because the job writes it to a file. Nobody gets the job of the `former` user.
const PRIVATE: [&str; 4] = ["variable", "code", "filename", "secret"];
/// Stands for an open session or port, which only the owner gets.
const CONNECTION: &str = "connection";

/// The text has no mark but its own, so that each other mark proves where it came from.
const SCRIPT: &str = r#"# mark_code
m=mark; test "$KEY $TOKEN" = "${m}_variable ${m}_secret"
mkdir out; echo ${m}_artifact >out/model; echo ${m}_checkpoint >$DRIGS_CHECKPOINT_DIR/last.ckpt
for step in 1 2; do echo "{\"step\": $step, \"${m}_result\": 1, \"url\": \"$TOKEN\"}"; done >$DRIGS_RESULTS_FILE
echo "ValueError: ${m}_output $TOKEN"; eval "$2"
"#;

/// Requests that return more than those in `surface.txt`.
const WIDER: &str = r#"viewer GET /v1/jobs?search=mark
viewer GET /v1/jobs/{id}?spec=true
viewer GET /v1/results?jobs={id}
viewer GET /v1/results?jobs={id}&min=other
admin  GET /v1/jobs/{id}/artifacts?kind=code
admin  GET /v1/jobs/{id}/artifacts/download?kind=code
admin  GET /v1/jobs/{id}/artifacts/download?kind=checkpoint
admin  GET /v1/jobs/{id}/artifacts/download?path=work.sh
viewer Controller/ListJobs {"finished": true, "limit": 1000}
viewer Controller/ListRecords {"finishedSinceMs": 0, "archived": true, "limit": 1000}
viewer Controller/GetEvents {"limit": 1000}
viewer Controller/ListBlobs {"job": $JOB, "limit": 1000}"#;

/// The marks that one caller got, each with the requests that gave it.
type Marks = BTreeMap<String, BTreeSet<String>>;

#[test]
fn only_the_owner_and_readers_get_the_parts_of_a_job() {
    let lab = Lab::start_with(&["--workers", "1"], &[("DRIGS_CALLS_PER_SECOND", "0")]);
    let [owner, reader, stranger, deleted] =
        ["bob", "rea", "sam", "dan"].map(|name| token(&lab, &format!("--user {name}")));
    let failed = submit(&lab, &owner, "mark_command", "exit 1");
    let former = submit(&lab, &deleted, "mark_former", "true");
    lab.wait_for_state(failed, TaskState::Failed);
    lab.wait_for_state(former, TaskState::Completed);
    let running = submit(&lab, &owner, "mark_command", "sleep 600");
    wait_until("the job has printed its output", || {
        text(&lab.drigs(&["logs", &running.to_string()])).contains("mark_output")
    });
    for job in [failed, running] {
        lab.run_ok(&["grant", &job.to_string(), "rea", "dan"]);
    }
    let left = chunks(&lab, &lab.client, former);
    lab.run_ok(&["user", "delete", "dan", "--yes"]);
    wait_until("the deleted user's chunks are collected", || {
        let store = lab.client.blobs().chunks(Scope::User(Some("dan".into())));
        left.iter().all(|hash| {
            lab.wait(async { store.get(*hash).await })
                .is_err_and(|it| it.kind == ErrorKind::NotFound)
        })
    });
    let namesake = token(&lab, "--user dan");
    let worker = lab.wait(Worker::join(&lab.controllers, &token(&lab, "--role worker")));

    let http = lab.flag("controller-1", "--http").parse().unwrap();
    let mut rows = lab.wait(surface::rows(http, &victim(&lab, running)));
    rows.extend(WIDER.lines().chain(chunk_requests(&lab, failed, &reader).lines()).map(Row::parse));
    // The owner's changes would end the jobs, so they come last.
    let (reads, changes): (Vec<_>, Vec<_>) = rows.iter().partition(|it| is_read(it));
    let own = [&SHARED[..], &PRIVATE, &[CONNECTION]].concat();
    for (who, token, allowed) in [
        ("a stranger", &stranger, &[][..]),
        ("another worker", &worker.token, &[]),
        ("a deleted reader", &deleted, &[]),
        ("the next user with a deleted name", &namesake, &[]),
        ("a reader", &reader, &SHARED),
        ("the owner", &owner, &own),
    ] {
        let mut marks = Marks::new();
        for rows in [&reads, &changes] {
            let requests = rows.iter().flat_map(|row| {
                let names_job = row.endpoint.contains("{id}") || row.body.contains("$JOB");
                let jobs =
                    [running, failed, former].into_iter().take(if names_job { 3 } else { 1 });
                jobs.map(|job| ask(http, &lab.controllers, token, row, job))
            });
            let answers = stream::iter(requests).buffer_unordered(CONCURRENCY);
            for (request, answer) in lab.wait(answers.collect::<Vec<_>>()) {
                for mark in find_marks(&answer) {
                    marks.entry(mark).or_default().insert(request.clone());
                }
            }
        }
        let leaks = Vec::from_iter(marks.iter().filter(|(it, _)| !allowed.contains(&it.as_str())));
        assert!(leaks.is_empty(), "{who} got {leaks:#?}");
        for mark in allowed {
            let ways = BTreeSet::from_iter(
                marks.get(*mark).into_iter().flatten().map(|it| it.contains(" /")),
            );
            let expected = if *mark == CONNECTION { 1 } else { 2 };
            assert_eq!(
                ways.len(),
                expected,
                "{who} must get `{mark}` by gRPC and HTTP: {marks:#?}"
            );
        }
    }
}

/// Submits a job that stores its whole directory, and runs `end` last.
fn submit(lab: &Lab, token: &str, argument: &str, end: &str) -> JobId {
    let (home, project) = (lab.dir.path(), tempfile::tempdir().unwrap());
    fs::write(project.path().join("work.sh"), SCRIPT).unwrap();
    fs::write(project.path().join("mark_filename"), "").unwrap();
    fs::write(home.join("secret"), "mark_secret").unwrap();
    let run = |words: &str, more: &[&str]| {
        let output = Command::new(DRIGS)
            .args(words.split(' '))
            .args(more)
            .env_clear()
            .envs([("DRIGS_CONTROLLERS", lab.controllers.as_str()), ("DRIGS_TOKEN", token)])
            .env("HOME", home)
            .current_dir(project.path())
            .stdin(File::open(home.join("secret")).unwrap())
            .output()
            .unwrap();
        assert!(output.status.success(), "drigs {words}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    run("secret set TOKEN", &[]);
    let words = "submit --parsable --name work --files . --artifacts . --checkpoint-sync --secret TOKEN -e KEY=mark_variable -- sh -e work.sh";
    run(words, &[argument, end]).trim().parse().unwrap()
}

/// Returns rows that ask by hash for each chunk of the job's trees, and of those that its reader is told of.
fn chunk_requests(lab: &Lab, job: JobId, reader: &str) -> String {
    let hashes = &chunks(lab, &lab.client, job) | &chunks(lab, &client(lab, reader), job);
    let hashes = Vec::from_iter(hashes.iter().map(|it| BASE64_STANDARD.encode(it.0)));
    let scopes = [format!(r#"{{"job": {job}}}"#), String::from(r#"{"user": {"name": "bob"}}"#)];
    let rows = hashes.iter().flat_map(|hash| {
        scopes.iter().map(move |scope| {
            format!(r#"admin Blobs/CallBlobs {{"get": {{"scope": {scope}, "hash": "{hash}"}}}}"#)
        })
    });
    Vec::from_iter(rows).join("\n")
}

fn chunks(lab: &Lab, api: &dyn Api, job: JobId) -> BTreeSet<BlobHash> {
    lab.wait(async {
        let (store, mut hashes) = (api.blobs().chunks(Scope::Job(job)), BTreeSet::new());
        for view in api.list_blobs(BlobFilter::new(job, None), LINEARIZABLE).await.unwrap().blobs {
            let tree = Tree::open(&store, view.blob.tree.root).await.unwrap();
            hashes.extend(tree.chunks().try_concat().await.unwrap().iter().map(|it| it.0));
        }
        hashes
    })
}

fn is_read(row: &Row) -> bool {
    let starts =
        ["GET ", "Controller/Get", "Controller/List", "Controller/Read", "Streams/", "Blobs/"];
    starts.iter().any(|it| row.endpoint.starts_with(it))
}

/// Returns the name of the request, and all bytes of its answer.
async fn ask(
    http: SocketAddr,
    grpc: &str,
    token: &str,
    row: &Row,
    job: JobId,
) -> (String, Vec<u8>) {
    let (endpoint, body) = (row.endpoint_for(job), row.body.replace("$JOB", &job.to_string()));
    let answer = async {
        if row.is_route() {
            return ask_route(http, token, &endpoint, &body).await;
        }
        // A session does not end by itself.
        let is_connection = endpoint == "Streams/Open";
        let call = Call::new(&endpoint, &body).with_token(Some(token));
        let (status, messages) =
            call.receive(grpc, if is_connection { 1 } else { usize::MAX }).await;
        assert_ne!(status.code(), tonic::Code::DeadlineExceeded, "{endpoint}");
        match is_connection && !messages.is_empty() {
            true => format!("mark_{CONNECTION}").into_bytes(),
            false => [status.message().as_bytes(), status.details(), &messages.concat()].concat(),
        }
    };
    let answer = tokio::time::timeout(TIMEOUT, answer).await;
    let answer = answer.unwrap_or_else(|_| panic!("{endpoint} has no answer"));
    (format!("{endpoint} for job {job}"), answer)
}

async fn ask_route(http: SocketAddr, token: &str, endpoint: &str, body: &str) -> Vec<u8> {
    let query = if endpoint.ends_with("/wait") { "?timeout=0" } else { "" };
    // HTTP/1.0 has no chunks, which could split a mark.
    let request = format!(
        "{endpoint}{query} HTTP/1.0\r\nHost: x\r\nX-API-Key: {token}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut answer) = (wire::connect(http).await, Vec::new());
    stream.write_all(request.as_bytes()).await.unwrap();
    // A refusal can reset the connection, and a stream of events does not end.
    while stream.read_buf(&mut answer).await.is_ok_and(|count| count > 0)
        && !(endpoint.ends_with("/watch") && answer.ends_with(b"\n\n"))
    {}
    assert!(answer.starts_with(b"HTTP/1."), "{endpoint} has no answer");
    answer
}

/// Returns the names of the marks in `bytes`, and in any zstd frame among them.
fn find_marks(bytes: &[u8]) -> Vec<String> {
    let mut marks = Vec::new();
    for rest in (0..bytes.len()).map(|start| &bytes[start..]) {
        if rest.starts_with(&zstd::zstd_safe::MAGICNUMBER.to_le_bytes()) {
            let mut plain = Vec::new();
            zstd::Decoder::new(rest).unwrap().single_frame().read_to_end(&mut plain).unwrap();
            marks.extend(find_marks(&plain));
        } else if let Some(name) = rest.strip_prefix(b"mark_") {
            let mut all = SHARED.iter().chain(&PRIVATE).chain(&[CONNECTION, "former"]);
            marks.extend(all.find(|it| name.starts_with(it.as_bytes())).map(ToString::to_string));
        }
    }
    marks
}
