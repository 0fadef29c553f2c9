//! A TLS cluster with certificates from `drigs cluster certificates`.

use std::{path::Path, process::Command};

use drigs_core::model::TaskState;

use crate::lab::{DRIGS, Lab, shell, text, wait_until};

/// Creates certificates in `dir` and returns the environment variables that select them.
pub fn certificates(dir: &Path) -> Vec<(&'static str, String)> {
    let made = Command::new(DRIGS)
        .args(["cluster", "certificates", "--hosts", "here", "--dir"])
        .arg(dir)
        .output()
        .expect("drigs starts");
    assert!(made.status.success(), "{}", text(&made));
    let file = |name: &str| dir.join(name).display().to_string();
    vec![
        ("DRIGS_TLS_CERT", file("here.pem")),
        ("DRIGS_TLS_KEY", file("here.key")),
        ("DRIGS_TLS_CA", file("ca.pem")),
    ]
}

#[test]
fn an_encrypted_cluster_works_and_outlives_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let env = certificates(&dir.path().join("ours"));
    let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let mut lab = Lab::start_with(&["--workers", "1", "--controllers", "3"], &env);
    let leader = format!("controller-{}", lab.leader());
    let job = lab.submit(shell("first", "echo heard"));
    lab.wait_for_state(job, TaskState::Completed);
    assert_eq!(lab.run_ok(&["logs", &job.to_string()]), "heard\n");
    lab.kill(&leader);
    wait_until("another controller leads", || format!("controller-{}", lab.leader()) != leader);
    lab.restart(&leader);
    let job = lab.submit(shell("second", "true"));
    lab.wait_for_state(job, TaskState::Completed);

    let ask = |ca: Option<&String>| {
        let output = Command::new(DRIGS)
            .args(["--deadline", "3s", "jobs"])
            .env("DRIGS_CONTROLLERS", &lab.controllers)
            .env("DRIGS_TOKEN", &lab.token)
            .envs(ca.map(|file| ("DRIGS_TLS_CA", file)))
            .output()
            .expect("drigs starts");
        (output.status.code(), text(&output))
    };
    let (code, message) = ask(None);
    assert!(code == Some(4) && message.contains("pass --tls-ca"), "{code:?} {message}");
    let others = certificates(&dir.path().join("theirs"));
    let (code, message) = ask(Some(&others[2].1));
    assert!(code == Some(4) && message.contains("certificate"), "{code:?} {message}");
}
