//! Commands take a job's name, and those that only read default to the user's last job.

use std::io::{BufRead as _, BufReader};

use super::{User, mistakes::assert_rejected};
use crate::lab::{text, wait_for_exit};

const READERS: [&str; 6] = ["logs", "results", "explain", "inspect", "wait", "artifacts"];

/// Returns a user whose jobs no other test shares.
fn person(name: &str) -> User {
    let admin = User::new();
    let token = admin.json(&["token", "create", "--user", name])["token"].as_str().map(Into::into);
    User { token: token.expect("a token"), ..admin }
}

fn held(user: &User, name: &str) -> String {
    user.submit(&["--hold", "-J", name, "--", "true"])
}

fn chosen(user: &User, name: &[&str]) -> String {
    user.json(&[&["explain"], name].concat())["target"].as_str().expect("an id").to_owned()
}

/// Others found no finished job by its name (skypilot-org/skypilot#9670), or crashed without an id (ceph/ceph-devstack#47).
#[test]
fn every_reader_names_its_choice_on_stderr() {
    let user = person("reader");
    for command in READERS {
        assert_rejected(&user, &[command], 3, &["reader has no job"]);
        assert_rejected(&user, &[command, "fit"], 3, &["`fit`"]);
        assert_rejected(&user, &[command, ""], 2, &["12"]);
    }
    user.write("out", "text");
    let job = user.submit(&["-WJ", "fit", "--files=out", "--artifacts=out", "--", "cat", "out"]);
    let lines = READERS.into_iter().flat_map(|it| [vec![it], vec![it, "fit"]]);
    let more = [vec!["jobs", "fit"], vec!["events", "-j", "fit"], vec!["cp", "fit:out", "-"]];
    for line in lines.chain(more) {
        let output = user.run(&line);
        let is_named = output.stderr.starts_with(format!("using job {job} (fit)\n").as_bytes());
        assert!(output.status.success() && is_named, "{line:?}: {}", text(&output));
    }
    assert_eq!(user.stdout(&["logs"]), "text");
    assert!(!text(&user.run(&["logs", &job])).contains("using job"));
}

#[test]
fn a_name_selects_my_newest_job_with_exactly_that_name() {
    let (user, other) = (person("namer"), person("rival"));
    let (old, new) = (held(&user, "test"), held(&user, "test"));
    // Longer names made it ambiguous (hashicorp/nomad#3117, rundeck/rundeck-cli#45, spotify/helios#120). These fill a page.
    let longer = ["name: my-test-1\nexecution: {entrypoint: 'true'}\n"; 120].join("---\n");
    user.stdout(&["submit", "--hold", &user.write("longer.yaml", &longer)]);
    // A name hid the job with that id (hazelcast/hazelcast-jet#1521).
    let last = held(&user, &old);
    assert_eq!(chosen(&user, &[&old]), old);
    // A colleague's job was chosen (skypilot-org/skypilot#10614, neuro-inc/apolo-cli#1024).
    held(&other, "test");
    assert_eq!(chosen(&user, &["test"]), new);
    assert_eq!(chosen(&user, &[]), last);
    assert_rejected(&other, &["explain", "my-test-1"], 3, &["rival has no job named"]);

    let array = user.submit(&["--hold", "-J", "lr0", "-a", "0-3", "--", "true"]);
    for name in ["lr0.1", "train.py", "3d_net", "worker-1"] {
        assert_eq!(held(&user, name), chosen(&user, &[name]));
    }
    assert_eq!(chosen(&user, &["lr0.2"]), format!("{array}.2"));
    assert!(user.json(&["inspect", "worker-1"])["worker_id"].is_string());
    for command in ["cancel", "kill", "hold", "release", "requeue", "rerun", "update"] {
        assert_rejected(&user, &[command], 2, &["required"]);
        if command != "rerun" {
            assert_rejected(&user, &[command, "test"], 2, &["`test`", &old, &new]);
        }
    }
    user.stdout(&["cancel", "-u", "namer", "--yes"]);
}

/// The last job is chosen once, so a newer submission cannot replace it (skypilot-org/skypilot#10025).
#[test]
fn a_follower_stays_with_its_job() {
    let user = person("follower");
    let first = user.submit(&["--hold", "--", "echo", "first"]);
    let mut follower = user.start(&["logs", "-f"]);
    let mut notes = BufReader::new(follower.stderr.take().expect("piped")).lines();
    assert_eq!(notes.next().unwrap().unwrap(), format!("using job {first} (echo)"));
    user.submit(&["-W", "--", "echo", "second"]);
    user.stdout(&["release", &first]);
    assert_eq!(wait_for_exit(follower).stdout, b"first\n");
}

#[test]
fn results_of_several_jobs_share_a_table() {
    let user = User::new();
    let script = r#"echo "{\"loss\": $a$b}" >$DRIGS_RESULTS_FILE"#;
    let [a, b] =
        ["a=1,3", "b=2"].map(|it| user.submit(&["-W", "--sweep", it, "--", "sh", "-c", script]));
    let csv = user.stdout(&["results", &a, &b, &format!("{a}.0"), "--sort=loss", "-ocsv"]);
    let rows = Vec::from_iter(csv.lines().filter_map(|it| it.rsplitn(3, ',').last())).join(" ");
    assert_eq!(rows, format!("task_id,a,b,loss {a}.0,1,,1 {b}.0,,2,2 {a}.1,3,,3"));
    assert_eq!(user.json(&["results", &b, &a])[0], user.json(&["results", &b])[0]);
    assert_rejected(&user, &["results", &a, "999999"], 3, &["999999"]);
    assert_rejected(&user, &["results", &a, &format!("{b}.1")], 3, &["has no task 1"]);
}
