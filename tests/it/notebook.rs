//! `deploy/notebook`: a machine without inbound connections joins as a worker and runs a model server.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command},
};

use drigs_core::model::TaskState;

use crate::{
    access::token,
    lab::{Lab, exit_code, lines, signal, wait_until},
    tls::certificates,
};

/// A stand-in for `ssh` that records its arguments and keeps running.
const SSH: &str = "#!/bin/sh\necho $@ >> \"$(dirname $0)/asked\"\nexec sleep 600\n";

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/notebook").join(name)
}

/// Starts the notebook worker script with `tools` first in PATH.
fn start_notebook(lab: &Lab, name: &str, join_token: &str, tools: &Path) -> Child {
    let programs = Path::new(env!("CARGO_BIN_EXE_drigs-worker")).parent().unwrap();
    let path = std::env::var("PATH").unwrap();
    // A test run that was started in the background ignores SIGINT, and a shell cannot trap an ignored signal.
    Command::new("env")
        .args(["--default-signal=INT", "sh"])
        .arg(script("worker.sh"))
        .env("PATH", format!("{}:{}:{path}", tools.display(), programs.display()))
        .env("DRIGS_JOIN", &lab.controllers)
        .env("DRIGS_TLS_CA", lab.dir.path().join("tls/ca.pem"))
        .env("DRIGS_TOKEN", join_token)
        .env("DRIGS_HOME", lab.dir.path().join(name))
        .env("DRIGS_NAME", name)
        .env("DRIGS_GPUS", "simulated:2xT4")
        .env("DRIGS_LABEL", "notebook=yes")
        .env("DRIGS_LIFETIME", "11h")
        .spawn()
        .unwrap()
}

fn is_serving(port: u16) -> bool {
    let Ok(mut server) = TcpStream::connect(("127.0.0.1", port)) else { return false };
    let mut answer = String::new();
    server.write_all(b"GET / HTTP/1.0\r\n\r\n").is_ok()
        && server.read_to_string(&mut answer).is_ok()
        && answer.contains("200 OK")
}

#[test]
fn a_notebook_worker_joins_and_its_successor_takes_over_the_job() {
    let certificate_dir = tempfile::tempdir().unwrap();
    let env = certificates(&certificate_dir.path().join("tls"));
    let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let lab = Lab::start_with(&["--workers", "1", "--controllers", "3"], &env);
    fs::create_dir(lab.dir.path().join("tls")).unwrap();
    fs::copy(certificate_dir.path().join("tls/ca.pem"), lab.dir.path().join("tls/ca.pem")).unwrap();
    let tools = lab.dir.path().join("tools");
    fs::create_dir(&tools).unwrap();
    fs::write(tools.join("ssh"), SSH).unwrap();
    fs::set_permissions(tools.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    let join_token = token(
        &lab,
        &format!("--role worker --uses 2 --user {}", drigs_client::rpc::account::current_user()),
    );

    let port = test_support::ports::reserve().port();
    let server = format!("SERVER=exec python3 -m http.server --bind 127.0.0.1 {port}");
    let port_variable = format!("PORT={port}");
    let serve = script("serve.sh").display().to_string();
    let gateway = "GATEWAY=me@gateway.example.com";
    let message = lab.run_ok(&[
        "submit",
        "--empty-dir",
        "-e",
        gateway,
        "-e",
        &server,
        "-e",
        &port_variable,
        &serve,
        "model",
    ]);
    let job = message.split_whitespace().find_map(|word| word.trim_end_matches('.').parse().ok());
    let job = job.unwrap_or_else(|| panic!("{message}"));

    for (name, attempt) in [("first", 1), ("second", 2)] {
        let notebook = start_notebook(&lab, name, &join_token, &tools);
        wait_until("the model answers", || is_serving(port));
        let task = lab.task(job, 0);
        assert_eq!((task.worker_names, task.attempt), (vec![name.to_owned()], attempt));
        let tunnel = format!("-R 8000:127.0.0.1:{port} me@gateway.example.com");
        wait_until("the tunnel to the gateway is requested", || {
            lines(&tools.join("asked")).iter().filter(|line| line.ends_with(&tunnel)).count()
                == attempt as usize
        });
        // The cell is interrupted.
        signal(notebook.id(), "INT");
        assert_eq!(exit_code(notebook), Some(0));
        assert!(!is_serving(port), "the model server has stopped");
        assert_eq!(
            lab.job(job).job.status,
            TaskState::Queued,
            "the job waits for the next notebook"
        );
    }
}
