//! `NOUN list|create|set|delete` and common guesses.

use super::{User, mistakes::assert_rejected};
use crate::lab::text;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn objects_are_created_listed_and_deleted() {
    let user = User::new();
    let period = "--workers worker-1 --from now+300d --for 1m";
    for (create, list, delete) in [
        ("queue create", "queue list", "queue delete"),
        ("queue -ojson set --weight 2", "-o wide queue list", "queue delete"),
        (&format!("reservation create {period}"), "reservation list", "reservation delete"),
        ("token create --user tess --name", "tokens", "token delete"),
        ("user create", "users", "user delete -y"),
    ] {
        for (change, exists) in [(create, true), (delete, false)] {
            user.stdout(&words(&format!("{change} spelt")));
            assert_eq!(user.stdout(&words(list)).contains("spelt"), exists, "{change}");
        }
    }
}

/// A scan before parsing took a flag's value for a command (HeddleCo/heddle#323).
#[test]
fn released_lines_keep_their_meaning() {
    let user = User::new();
    let job = user.submit(&["--hold", "-J", "list", "--", "echo", "job", "list"]);
    for line in ["queue", &format!("queue {job}"), "queue --name list", "--stale queue -a", "ps"] {
        let listed = user.json(&words(line));
        assert!(listed.as_array().unwrap().iter().any(|it| it["name"] == "list"), "{line}");
    }
    assert_eq!(user.stdout(&words("queue -au set --no-header")), "");
    assert_rejected(&user, &words("services list"), 3, &["list"]);
    assert!(user.stdout(&["status", &job]).starts_with(&format!("job {job} is PENDING")));
    assert_eq!(text(&user.run(&["kill", &job])).trim(), format!("cancelled {job}"));
}

/// An alias lacked the flags of its command (dahlia/optique#823).
#[test]
fn aliases_reach_their_commands() {
    let user = User::new();
    let pairs = "job=jobs,job list=jobs,jobs list=jobs,job create=submit,job set=update,job logs=logs,job status 2=explain,\
        status --watch 2=status,status --watch -o json=status,queue --watch -u list=jobs,queue=queue,nodes=workers,\
        gpu list=gpus,service list=services,event list=events,artifact list=artifacts,result list=results,\
        worker -o json list=worker list,workers list=workers,\
        machine list=cluster machines,controller list=cluster status,controller create=cluster add,controller set=cluster move,\
        controller delete=cluster remove,datasets=dataset list,dataset set=dataset create,\
        secrets=secret list,secret create=secret set,notify create=notify set,quotas list=quota list,policy list=policy,\
        settings list=settings,storage list=storage status";
    for (alias, command) in pairs.split(',').filter_map(|it| it.split_once('=')) {
        let help = user.stdout(&words(&format!("{alias} --help")));
        assert!(help.contains(&format!("Usage: drigs {command} [OPTIONS]")), "{alias}:\n{help}");
    }
    assert_eq!(user.stdout(&words("help job list")), user.stdout(&words("help jobs")));
}

#[test]
fn other_guesses_get_the_right_command() {
    let user = User::new();
    for (guess, advice) in [
        ("cp file 2:", "scp FILE 12.drigs:"),
        ("job delete 2", "drigs cancel ID"),
        ("service create web", "--service NAME"),
        ("worker create", "drigs cluster invite"),
        ("machine delete a", "drigs leave"),
        ("quota delete ann", "--max-gpus none"),
        ("queue lsit", "'list'"),
    ] {
        assert_rejected(&user, &words(guess), 2, &[advice]);
    }
}

#[test]
fn a_word_is_not_a_gpu_count() {
    let user = User::new();
    let job = user.submit(&words("--hold -G many:1 -- true"));
    for line in [
        "run --gpus many -- true",
        "submit --gpus-per-node many -- true",
        "rerun ID -G many",
        "update ID -G many",
    ] {
        assert_rejected(&user, &words(&line.replace("ID", &job)), 2, &["`many`", "count"]);
    }
    user.stdout(&["update", &job, "-G", "any"]);
    // The cluster has T4s.
    for model in ["t", "h100"] {
        user.stdout(&["submit", "--dry-run", "-G", model, "--", "true"]);
    }
}
