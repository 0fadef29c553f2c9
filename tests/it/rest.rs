//! The HTTP interface of a real cluster.

use std::{
    fmt::Write as _,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use drigs_client::api::{Api as _, ErrorKind, LogRequest};
use drigs_core::model::{JobSpec, TaskId, TaskState};
use expect_test::{Expect, expect};
use futures::StreamExt as _;
use serde_json::{Value, json};
use ureq::http::Request;

use crate::access::{client, replicated_token, token};
use crate::history::wait_for_history;
use crate::lab::{Lab, TIMEOUT, shell, wait_until};

struct Reply {
    status: u16,
    headers: ureq::http::HeaderMap,
    body: String,
}

impl Reply {
    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("JSON: {}", self.body))
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("UTF-8"))
    }
}

/// Sends a request with the cluster secret to `controller`. The body is JSON or YAML.
fn call(lab: &Lab, controller: u64, method: &str, path: &str, body: &str) -> Reply {
    call_with(lab, controller, method, path, body, &[("x-api-key", &lab.token)])
}

fn call_with(
    lab: &Lab,
    controller: u64,
    method: &str,
    path: &str,
    body: &str,
    headers: &[(&str, &str)],
) -> Reply {
    let address = lab.flag(&format!("controller-{controller}"), "--http");
    let agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .allow_non_standard_methods(true)
        .timeout_global(Some(TIMEOUT))
        .build()
        .new_agent();
    let mut request = Request::builder().method(method).uri(format!("http://{address}{path}"));
    if !body.is_empty() {
        request = request.header("content-type", "application/json");
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(body.to_owned()).expect("a valid request");
    let mut response = agent.run(request).expect("a response");
    Reply {
        status: response.status().as_u16(),
        headers: response.headers().clone(),
        body: response.body_mut().read_to_string().expect("UTF-8"),
    }
}

/// Returns the body that the 0.1.0 client sends for a small job.
fn submission(name: &str, entrypoint: &str) -> String {
    json!({
        "name": name,
        "priority": 0,
        "spec": {
            "name": "of the spec",
            "resources": {
                "gpus": 1, "gpu_memory_bytes": 0, "cpus": 1, "memory_bytes": 0,
                "topology_aware": false, "min_compute_capability": null,
            },
            "execution": {
                "backend": "NATIVE", "entrypoint": entrypoint, "args": [], "env": {"WHO": "ada"},
                "working_dir": null,
            },
            "distribution":
                {"mode": "single", "world_size": 1, "master_addr": null, "master_port": null},
            "runtime": {"container_image": null, "volumes": {}},
            "checkpoint": {"enabled": false, "interval_seconds": 300, "checkpoint_dir": null},
        },
    })
    .to_string()
}

#[test]
fn a_job_runs_through_the_legacy_routes() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let leader = lab.leader();
    let follower = (1..=3).find(|id| *id != leader).expect("a follower exists");

    let submitted = call(
        &lab,
        follower,
        "POST",
        "/v1/jobs",
        &submission("hello", "sh -c 'echo hello $WHO; sleep 600'"),
    );
    assert_eq!(submitted.status, 201, "{}", submitted.body);
    assert_eq!(submitted.json()["job_id"], "1");
    let job = || call(&lab, follower, "GET", "/v1/jobs/1", "").json();
    wait_until("the job runs", || job()["status"] == "RUNNING");
    let job = job();
    assert_eq!(job["name"], "hello");
    assert_eq!(job["allocation"]["worker_id"], "worker-1");
    assert_eq!(job["allocation"]["assigned_device_ids"], json!(["gpu-0"]));
    assert_eq!(job["spec"]["resources"]["gpus"], 1);

    let listed = call(&lab, leader, "GET", "/v1/jobs?status=RUNNING", "").json();
    assert_eq!(listed[0]["spec"], job["spec"]);
    wait_until("the job's output is visible", || {
        call(&lab, follower, "GET", "/v1/jobs/1/logs", "").body == "hello ada\n"
    });
    let gpus = call(&lab, follower, "GET", "/v1/gpus", "").json();
    assert_eq!(gpus[0]["held_by"], json!(["1.0.1"]));

    let cancelled = call(&lab, follower, "POST", "/v1/jobs/1/cancel", "");
    assert_eq!(cancelled.json()["status"], "CANCELLED");
    let finished = call(&lab, follower, "GET", "/v1/jobs/1/wait?timeout=60", "").json();
    assert_eq!(finished["status"], "CANCELLED");
    let report = call(&lab, follower, "GET", "/v1/jobs/1/diagnose", "").json();
    assert_eq!((&report["status"], &report["job_name"]), (&json!("CANCELLED"), &json!("hello")));
}

#[test]
fn a_returned_spec_can_be_resubmitted_idempotently() {
    let lab = Lab::start(&["--workers", "1"]);
    let yaml = "name: count\narray: 0-3%2\nexecution: {entrypoint: [sh, -c, 'echo $DRIGS_TASK_ID']}\nretry: 2\n";
    let first = call(&lab, 1, "POST", "/v1/jobs", yaml);
    assert_eq!((first.status, &first.json()["tasks"]), (201, &json!(4)));
    let spec = call(&lab, 1, "GET", "/v1/jobs/1", "").json()["spec"].to_string();
    let again = || {
        let headers =
            [("authorization", &*format!("Bearer {}", lab.token)), ("idempotency-key", "k")];
        call_with(&lab, 1, "POST", "/v1/jobs", &spec, &headers).json()
    };
    assert_eq!((&again()["job_id"], &again()["job_id"]), (&json!("2"), &json!("2")));
    lab.wait_for_state(drigs_core::model::JobId(2), TaskState::Completed);
    let tasks = call(&lab, 1, "GET", "/v1/jobs/2/tasks?limit=3", "");
    assert_eq!(
        (tasks.json().as_array().map(Vec::len), tasks.header("x-next-cursor")),
        (Some(3), "2")
    );
}

#[test]
fn lists_support_pagination_and_etags() {
    let lab = Lab::start(&["--workers", "0"]);
    for _ in 0..5 {
        lab.run_ok(&["submit", "--hold", "--", "true"]);
    }
    let mut path = String::from("/v1/jobs?status=pending&limit=2&spec=false");
    let mut seen = Vec::new();
    while !path.is_empty() {
        let page = call(&lab, 1, "GET", &path, "");
        seen.extend(
            page.json().as_array().expect("a list").iter().map(|job| job["job_id"].clone()),
        );
        let link = page.header("link");
        path = link.split(['<', '>']).nth(1).unwrap_or_default().to_owned();
    }
    assert_eq!(json!(seen), json!(["5", "4", "3", "2", "1"]));
    let first = call(&lab, 1, "GET", "/v1/queues", "");
    let tag = [("x-api-key", lab.token.as_str()), ("if-none-match", first.header("etag"))];
    assert_eq!(call_with(&lab, 1, "GET", "/v1/queues", "", &tag).status, 304);
    lab.run_ok(&["submit", "--hold", "--", "true"]);
    assert_eq!(call_with(&lab, 1, "GET", "/v1/queues", "", &tag).status, 200);
}

#[test]
fn events_and_usage_are_served_by_every_controller() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    lab.wait_for_feature_level();
    wait_for_history(&lab, 0);
    lab.run_ok(&["submit", "-G", "1", "-J", "told", "--", "true"]);
    lab.wait_for_state(drigs_core::model::JobId(1), TaskState::Completed);
    let event_names = |reply: &Reply| -> Vec<String> {
        let events = reply.json();
        let events = events.as_array().expect("a list").iter();
        events.map(|event| event["event"].as_str().expect("a word").to_owned()).collect()
    };
    let lifecycle = ["SUBMITTED", "STARTED", "ENDED", "COMPLETED"];
    for controller in 1..=3 {
        let events = call(&lab, controller, "GET", "/v1/events?job=1", "");
        assert_eq!(event_names(&events), lifecycle, "{}", events.body);
        // A cursor from one controller is valid on another.
        let path = format!("/v1/events?cursor={}", events.header("x-next-cursor"));
        // Sent straight to the leader: a hedged request can be applied, and logged, twice.
        for action in ["drain", "resume"] {
            let route = format!("/v1/workers/worker-1/{action}");
            let reply = call(&lab, lab.leader(), "POST", &route, "");
            assert_eq!(reply.status, 200, "{}", reply.body);
        }
        let later = call(&lab, controller % 3 + 1, "GET", &path, "");
        let mut later = event_names(&later);
        later.sort();
        assert_eq!(later, ["ASKED", "ASKED", "WORKER_DRAINING", "WORKER_RESUMED"]);
    }
    let usage = call(&lab, 2, "GET", "/v1/usage?by=name&since=1h", "").json();
    assert_eq!(
        (&usage["rows"][0]["name"], &usage["rows"][0]["attempts"]),
        (&json!("told"), &json!(1))
    );
    assert_eq!(usage["unreachable"], json!([]));
}

#[test]
fn metrics_and_the_idle_gpu_rule_are_served() {
    let lab = Lab::start(&["--workers", "1"]);
    let put = |body| call(&lab, 1, "PUT", "/v1/queues/default", body);
    let rule = json!({ "warning": null, "timeout": "3600s" });
    assert_eq!(put(r#"{"idle_gpu_timeout": 3600}"#).json()["idle_gpus"], rule);
    assert_eq!(put(r#"{"idle_gpu_warning": 3600}"#).status, 409);
    assert_eq!(put(r#"{"idle_gpu_timeout": 0}"#).status, 400);
    assert_eq!(put(r#"{"weight": 2}"#).json()["idle_gpus"], rule);
    assert_eq!(put(r#"{"idle_gpu_timeout": null}"#).json()["idle_gpus"], Value::Null);

    lab.wait_for_state(lab.submit(shell("measured", "sleep 0.1")), TaskState::Completed);
    let get = |path| call(&lab, 1, "GET", path, "");
    assert_eq!(get("/v1/jobs/1.0/metrics?attempt=1").json()["attempts"][0]["worker"], "worker-1");
    assert_eq!(get("/v1/usage?by=job").json()["rows"][0]["name"], "measured");
    assert_eq!(get("/v1/share").json()["users"][0]["usage_percent"], 100.0);
    let invalid = ["/v1/jobs/2/metrics", "/v1/jobs/1.7/metrics", "/v1/jobs/1/metrics?limit=1001"];
    assert_eq!(invalid.map(|path| get(path).status), [404, 404, 400]);
}

#[test]
fn errors_have_a_one_line_detail() {
    let lab = Lab::start(&["--workers", "1"]);
    let requests = [
        ("GET", "/v1/jobs/7", ""),
        ("GET", "/v1/jobs/seven", ""),
        ("GET", "/v1/jobs?status=walking", ""),
        ("GET", "/v1/jobs?limit=many", ""),
        ("GET", "/v1/jobs?limit=0", ""),
        ("GET", "/v1/nothing", ""),
        ("DELETE", "/v1/jobs", ""),
        ("POST", "/v1/jobs", "{"),
        ("POST", "/v1/jobs", "{}"),
        ("POST", "/v1/jobs", r#"{"spec": {"execution": {"entrypoint": "true"}, "prioritty": 3}}"#),
        ("POST", "/v1/jobs", r#"{"execution": {"entrypoint": "true"}, "files": "/etc/passwd"}"#),
        ("POST", "/v1/jobs", r#"{"execution": {"entrypoint": "true", "working_dir": "here"}}"#),
        (
            "POST",
            "/v1/jobs?strict=true",
            r#"{"execution": {"entrypoint": "true"}, "gpu": "h100:64"}"#,
        ),
        ("PATCH", "/v1/jobs/1", r#"{"priority": "high"}"#),
        ("POST", "/v1/workers/nobody/drain", ""),
        ("PUT", "/v1/queues/q", r#"{"weight": 0}"#),
        ("POST", "/v1/jobs?dry-run=true", r#"{"execution": {"entrypoint": "true"}}"#),
    ];
    let mut transcript = String::new();
    for (method, path, body) in requests {
        let reply = call(&lab, 1, method, path, body);
        assert_eq!(reply.header("content-type"), "application/problem+json", "{method} {path}");
        let detail = reply.json()["detail"].as_str().expect("a detail").to_owned();
        let request = format!("{method} {path} {body}");
        writeln!(transcript, "{}\n    {} {detail}", request.trim_end(), reply.status).unwrap();
    }
    check(
        &transcript,
        expect![[r#"
            GET /v1/jobs/7
                404 no job 7; `drigs jobs -a` lists them
            GET /v1/jobs/seven
                404 you have no job named `seven`; `drigs jobs -a` lists all IDs
            GET /v1/jobs?status=walking
                400 status: `walking` is invalid: expected one of the states pending, queued, scheduled, running, recovering, completed, failed or cancelled; or waiting, which selects the first three
            GET /v1/jobs?limit=many
                400 invalid query string: limit: expected a whole number of 0 or more
            GET /v1/jobs?limit=0
                400 `limit=0` is out of range: 1 to 10000
            GET /v1/nothing
                404 unknown path /v1/nothing; see /openapi.json
            DELETE /v1/jobs
                405 /v1/jobs does not support DELETE; see /openapi.json
            POST /v1/jobs {
                400 body:1:1: unclosed bracket '{'
            POST /v1/jobs {}
                400 body: nothing to run: give the command after `--`, a script, or a file with `execution.entrypoint`
            POST /v1/jobs {"spec": {"execution": {"entrypoint": "true"}, "prioritty": 3}}
                400 body:1:48: unknown key `prioritty`; did you mean `priority`?
            POST /v1/jobs {"execution": {"entrypoint": "true"}, "files": "/etc/passwd"}
                400 body:1:48: `files` is only supported by `drigs submit`; over HTTP, upload with POST /v1/files and set `files_handle`
            POST /v1/jobs {"execution": {"entrypoint": "true", "working_dir": "here"}}
                400 body:1:53: `here` is not an absolute path
            POST /v1/jobs?strict=true {"execution": {"entrypoint": "true"}, "gpu": "h100:64"}
                400 job not submitted, because it could never start: no worker can run this job: the eligible workers have no h100 GPUs
            PATCH /v1/jobs/1 {"priority": "high"}
                422 body: priority: invalid type: string "high", expected a JSON number at line 1 column 19
            POST /v1/workers/nobody/drain
                404 no worker `nobody`; known workers: worker-1
            PUT /v1/queues/q {"weight": 0}
                400 weight: must be at least 1
            POST /v1/jobs?dry-run=true {"execution": {"entrypoint": "true"}}
                400 unknown parameter `dry-run` for POST /v1/jobs; valid parameters: dry_run, strict, user, default_user
        "#]],
    );
}

#[test]
fn a_worker_has_a_condition_and_the_status_of_the_published_client() {
    let mut lab = Lab::start(&["--workers", "1", "--lease", "4s"]);
    let worker = |lab: &Lab| call(lab, 1, "GET", "/v1/workers", "").json()[0].clone();
    assert_eq!(worker(&lab)["condition"], "READY");
    lab.kill("worker-1");
    wait_until("the lease has expired", || worker(&lab)["condition"] == "UNREACHABLE");
    assert_eq!((&worker(&lab)["status"], worker(&lab).get("state")), (&json!("OFFLINE"), None));
}

#[test]
fn a_queue_update_keeps_omitted_fields() {
    let lab = Lab::start(&["--workers", "0"]);
    let put = |body: &str| call(&lab, 1, "PUT", "/v1/queues/lab", body).json();
    let all = json!({
        "priority": 3, "weight": 2, "max_gpus": 8, "guaranteed_gpus": 4, "open": false, "users": ["ann"],
    });
    assert_eq!(put(&all.to_string()), all);
    assert_eq!(put("{}"), all);
    let mut changed = all.clone();
    (changed["priority"], changed["max_gpus"]) = (json!(5), Value::Null);
    assert_eq!(put(r#"{"priority": 5, "max_gpus": null}"#), changed);
    let queues = call(&lab, 1, "GET", "/v1/queues", "").json();
    let lab = queues.as_array().expect("a list").iter().find(|queue| queue["name"] == "lab");
    assert_eq!(lab.expect("the entry exists")["users"], json!(["ann"]));
}

#[test]
fn queue_limits_and_job_settings_can_be_changed() {
    let lab = Lab::start(&["--workers", "0"]);
    let send = |method, path, body: Value| call(&lab, 1, method, path, &body.to_string());
    send("PUT", "/v1/queues/lab", json!({"limits": {"max_time": "2h", "max_priority": 5}}));
    let queue =
        send("PUT", "/v1/queues/lab", json!({"limits": {"max_priority": null, "workers": ["a"]}}));
    assert_eq!(queue.json()["limits"], json!({"max_time": "7200s", "workers": ["a"]}));

    let job = lab.submit(shell("job", "true"));
    let patch = |body| send("PATCH", "/v1/jobs/1", body).status;
    assert_eq!(patch(json!({"queue": "lab", "time_limit": "3h", "gpus": 2})), 400);
    assert_eq!(patch(json!({"gpus": "-1"})), 400);
    assert_eq!(patch(json!({})), 400);
    assert_eq!(lab.job(job).spec, shell("job", "true"));
    assert_eq!(
        patch(json!({"queue": "lab", "gpus": 2, "exclude": ["b", "c"], "depends_on": []})),
        200
    );
    let spec = lab.job(job).spec;
    assert_eq!((spec.time_limit.unwrap().0, spec.request.gpus.count), (7_200_000, 2));
    assert_eq!(spec.constraints().exclude.len(), 2);

    assert_eq!(call(&lab, 1, "DELETE", "/v1/queues/lab", "").status, 409);
    assert_eq!(call(&lab, 1, "POST", "/v1/jobs/1/cancel", "").status, 200);
    assert_eq!(call(&lab, 1, "POST", "/v1/jobs/1/requeue?status=FAILED", "").status, 409);
    assert_eq!(call(&lab, 1, "DELETE", "/v1/queues/lab", "").status, 204);
    assert_eq!(call(&lab, 1, "DELETE", "/v1/queues/lab", "").status, 404);
}

#[track_caller]
fn check(actual: &str, expected: Expect) {
    expected.assert_eq(actual);
}

#[test]
fn roles_apply_to_http_requests() {
    let lab = Lab::start(&["--workers", "0"]);
    let others = lab.submit(shell("others", "true"));
    let (cancel, new) = (format!("/v1/jobs/{others}/cancel"), submission("new", "true"));
    let [viewer, user] =
        ["viewer", "user"].map(|role| token(&lab, &format!("--user ann --role {role}")));
    let call = |token: &str, method: &str, path: &str, body: &str| {
        let reply = call_with(&lab, 1, method, path, body, &[("x-api-key", token)]);
        (reply.status, reply.json())
    };
    assert_eq!(call(&viewer, "GET", &format!("/v1/jobs/{others}"), "").0, 200);
    assert_eq!(call(&viewer, "POST", "/v1/jobs", &new).0, 403);
    assert_eq!(call(&user, "POST", &cancel, "").0, 403);
    assert_eq!(call(&user, "POST", "/v1/workers/w1/drain", "").0, 403);
    let (status, job) = call(&user, "POST", "/v1/jobs", &new);
    assert_eq!(status, 201, "{job}");
    // The token's user overrides `default_user`, and conflicts with a different `user`.
    let (status, job) = call(&user, "POST", "/v1/jobs?user=ann&default_user=bob", &new);
    assert_eq!(status, 201, "{job}");
    let (status, refused) = call(&user, "POST", "/v1/jobs?user=bob", &new);
    assert_eq!(status, 403);
    let why = "ann: the role admin is required to submit jobs for bob, who is another user";
    assert!(refused["detail"].as_str().is_some_and(|detail| detail.ends_with(why)), "{refused}");
    let own = job["job_id"].as_str().expect("an id");
    assert_eq!(call(&user, "GET", &format!("/v1/jobs/{own}"), "").1["user"], "ann");
    assert_eq!(call(&user, "POST", &format!("/v1/jobs/{own}/cancel"), "").0, 200);
}

#[test]
fn every_route_needs_a_token() {
    let lab = Lab::start(&["--workers", "0"]);
    let description = call_with(&lab, 1, "GET", "/openapi.json", "", &[]).json();
    let paths = description["paths"].as_object().expect("an object of paths");
    assert!(paths.len() > 15);
    for (path, methods) in paths {
        let path = path.replace("{id}", "1").replace("{worker}", "w1").replace("{name}", "q");
        for method in methods.as_object().expect("an object of methods").keys() {
            let method = method.to_uppercase();
            let bearer = format!("Bearer {}x", lab.token);
            let cut = &lab.token[1..];
            let wrong =
                [vec![], vec![("authorization", bearer.as_str())], vec![("x-api-key", cut)]];
            for headers in wrong {
                let mut reply = call_with(&lab, 1, &method, &path, "", &headers);
                // Failed authentication is rate limited.
                wait_until("the rate limit has passed", || {
                    let is_admitted = reply.status != 429;
                    if !is_admitted {
                        reply = call_with(&lab, 1, &method, &path, "", &headers);
                    }
                    is_admitted
                });
                assert_eq!(reply.status, 401, "{method} {path}: {}", reply.body);
                let hint = "the header `Authorization: Bearer TOKEN`";
                assert!(reply.body.contains(hint) && !reply.body.contains("--"), "{}", reply.body);
                assert_eq!(reply.header("www-authenticate"), "Bearer");
                assert!(!reply.body.contains(&lab.token));
            }
        }
    }
}

/// A stream of server-sent events.
struct EventStream {
    stream: TcpStream,
    received: String,
}

impl EventStream {
    fn new(lab: &Lab, controller: u64, token: &str, path: &str) -> EventStream {
        let address = lab.flag(&format!("controller-{controller}"), "--http");
        let mut stream = TcpStream::connect(address).expect("the server listens");
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\nX-API-Key: {token}\r\n\r\n"
        )
        .expect("the request is sent");
        EventStream { stream, received: String::new() }
    }

    /// Reads until `is_done` accepts the text received so far, and returns that text.
    fn read_until(&mut self, is_done: impl Fn(&str) -> bool) -> &str {
        let mut buffer = [0; 4096];
        while !is_done(&self.received) {
            let length = self.stream.read(&mut buffer).expect("the stream is readable");
            assert!(length > 0, "the stream closed: {}", self.received);
            self.received += &String::from_utf8_lossy(&buffer[..length]);
        }
        &self.received
    }
}

fn read_events(lab: &Lab, controller: u64, path: &str, is_done: impl Fn(&str) -> bool) -> String {
    EventStream::new(lab, controller, &lab.token, path).read_until(is_done).to_owned()
}

#[test]
fn long_polls_do_not_block_other_requests() {
    let lab = Lab::start(&["--workers", "0"]);
    lab.run_ok(&["submit", "--hold", "--", "true"]);
    let waits = |_| EventStream::new(&lab, 1, &lab.token, "/v1/jobs/1/wait?timeout=60");
    let waiting: Vec<EventStream> = (0..600).map(waits).collect();
    assert_eq!(call(&lab, 1, "GET", "/v1/status", "").status, 200);
    drop(waiting);
}

#[test]
fn revoking_a_token_closes_its_streams() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let job = lab.submit_as("ann", shell("talks", "echo one; sleep 600"));
    let held = lab.submit_as("ann", JobSpec { held: true, ..shell("held", "true") });
    lab.wait_for_state(job, TaskState::Running);
    let token = replicated_token(&lab, "--user ann --role viewer --name ann");
    let streams = [
        (format!("/v1/jobs/{job}/logs?follow=true"), "data: one"),
        (format!("/v1/jobs/{held}/logs?follow=true"), "200 OK"),
        (String::from("/v1/events"), "SUBMITTED"),
        (String::from("/v1/watch"), "\"leader\":"),
    ];
    let mut listeners = streams.map(|(path, first)| {
        let mut listener = EventStream::new(&lab, 1, &token, &path);
        listener.read_until(|received| received.contains(first));
        listener
    });
    let follow = LogRequest {
        task: TaskId { job, index: 0 },
        attempt: None,
        node: 0,
        rank: None,
        follow: true,
        tail: None,
        from: 0,
        times: false,
    };
    let client = client(&lab, &token);
    let mut output = lab.wait(client.logs(follow)).expect("the viewer may read logs");
    assert!(lab.wait(output.next()).is_some_and(|chunk| chunk.is_ok()));

    lab.run_ok(&["token", "delete", "ann"]);
    let why = "the token `ann` was revoked: ask an admin for another";
    for listener in &mut listeners {
        listener
            .read_until(|received| received.contains(&format!("event: broken\ndata: {why}\n\n")));
    }
    let error = lab.wait(output.next()).expect("a final item").expect_err("the token is revoked");
    assert_eq!(error.kind, ErrorKind::Denied, "{error}");
}

#[test]
fn event_streams_deliver_log_lines_and_leader_changes() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let job = lab.run_ok(&[
        "submit",
        "--parsable",
        "--begin",
        "now+2s",
        "--",
        "sh",
        "-c",
        "echo one; printf 'a\\rb\\n'; echo two",
    ]);
    let lines =
        read_events(&lab, 1, &format!("/v1/jobs/{}/logs?follow=true", job.trim()), |received| {
            received.contains("event: end")
        });
    let data = lines.lines().filter_map(|line| line.strip_prefix("data: ")).collect::<Vec<_>>();
    assert_eq!(data, ["one", "b", "two"]);

    let leader = lab.leader();
    let witness = (1..=3).find(|id| *id != leader).expect("a follower exists");
    let first =
        read_events(&lab, witness, "/v1/watch", |received| received.contains("\"leader\":"));
    assert!(first.contains(&format!("\"leader\":{leader}")), "{first}");
    lab.kill(&format!("controller-{leader}"));
    read_events(&lab, witness, "/v1/watch", |received| {
        (1..=3).any(|id| id != leader && received.contains(&format!("\"leader\":{id}")))
    });
}
