//! The `drigs` command line against a real cluster.

mod help;
mod mistakes;
mod names;
mod spellings;

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _},
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use serde_json::Value;
use tempfile::TempDir;

use crate::lab::{DRIGS, Lab, lines, signal, text, wait_for_exit, wait_until};

/// The cluster shared by the tests of this module that run concurrently. The last of them stops it.
static LAB: Mutex<Weak<Lab>> = Mutex::new(Weak::new());

/// A user of the shared cluster, with a private working directory.
pub struct User {
    lab: Arc<Lab>,
    token: String,
    dir: TempDir,
}

impl User {
    pub fn new() -> User {
        let mut shared: MutexGuard<'_, Weak<Lab>> =
            LAB.lock().unwrap_or_else(PoisonError::into_inner);
        let lab = shared.upgrade().unwrap_or_else(|| {
            Arc::new(Lab::start(&[
                "--controllers",
                "3",
                "--workers",
                "2",
                "--cpus",
                "8",
                "--lease",
                "4s",
            ]))
        });
        *shared = Arc::downgrade(&lab);
        User {
            token: lab.token.clone(),
            lab,
            dir: tempfile::tempdir().expect("a temporary directory"),
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        fs::write(&path, text).expect("the file is writable");
        path.display().to_string()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(DRIGS);
        command
            .args(arguments)
            .current_dir(self.dir.path())
            .env("DRIGS_CONTROLLERS", &self.lab.controllers)
            .env("DRIGS_TOKEN", &self.token)
            .env("DRIGS_CONFIG", "/dev/null")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    pub fn start(&self, arguments: &[&str]) -> Child {
        self.command(arguments).spawn().expect("drigs starts")
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        wait_for_exit(self.start(arguments))
    }

    /// Runs `drigs`, which must succeed, and returns its stdout.
    #[track_caller]
    fn stdout(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}:\n{}", text(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// Submits a job and returns the id that `--parsable` prints.
    #[track_caller]
    fn submit(&self, arguments: &[&str]) -> String {
        let words: Vec<&str> = ["submit", "--parsable"].iter().chain(arguments).copied().collect();
        let printed = self.stdout(&words);
        let id = printed.strip_suffix('\n').expect("one line");
        assert!(id.parse::<u64>().is_ok(), "only the id: {printed:?}");
        id.to_owned()
    }

    /// Submits `script` as a shell command.
    #[track_caller]
    fn shell(&self, script: &str) -> String {
        self.submit(&["--", "sh", "-c", script])
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let words: Vec<&str> = ["-o", "json"].iter().chain(arguments).copied().collect();
        serde_json::from_str(&self.stdout(&words)).expect("JSON")
    }

    #[track_caller]
    fn wait_for_state(&self, job: &str, state: &str) {
        let status = || self.json(&["inspect", job])["status"] == state;
        wait_until(&format!("job {job} is {state}"), status);
    }
}

#[test]
fn a_job_is_submitted_inspected_followed_and_awaited() {
    let user = User::new();
    let go = user.path("go");
    let script = format!(
        "echo first; while ! [ -e '{}' ]; do sleep 0.05; done; echo last; exit 7",
        go.display()
    );
    let job = user.submit(&["-J", "tour", "--", "sh", "-c", &script]);
    let mut follower = user.start(&["logs", "-f", &job]);
    let mut output = BufReader::new(follower.stdout.take().expect("piped"));
    let mut line = String::new();
    output.read_line(&mut line).expect("a line of output");
    assert_eq!(line, "first\n", "output is visible while the job runs");

    // Output can arrive before the start is committed.
    user.wait_for_state(&job, "RUNNING");
    let listed = user.stdout(&["jobs", "--name", "tour"]);
    assert!(listed.contains("tour") && listed.contains("RUNNING"), "{listed}");
    let inspected = user.stdout(&["inspect", &job]);
    assert!(inspected.contains("tour") && inspected.contains("worker-"), "{inspected}");
    let explained = user.stdout(&["explain", &job]);
    assert!(explained.starts_with(&format!("job {job} is RUNNING\n")), "{explained}");
    assert!(explained.contains("is running on worker-"), "{explained}");
    assert!(user.stdout(&["status"]).contains("2 of 2 ready"));

    fs::write(&go, "").expect("the file is writable");
    let waited = user.run(&["wait", &job]);
    assert_eq!(waited.status.code(), Some(7), "{}", text(&waited));
    let mut rest = String::new();
    output.read_to_string(&mut rest).expect("the output is readable");
    assert_eq!(rest, "last\n");
    assert!(wait_for_exit(follower).status.success(), "`logs -f` succeeds when the job finishes");
    assert_eq!(user.stdout(&["logs", "-n", "1", &job]), "last\n");
    let explained = user.stdout(&["explain", &job]);
    assert!(explained.starts_with(&format!("job {job} is FAILED (EXIT)\n")), "{explained}");
    assert!(explained.contains(&format!("drigs logs {job}")), "{explained}");
}

#[test]
fn jobs_can_be_held_released_cancelled_and_requeued() {
    let user = User::new();
    // Hold, explain, release.
    let held = user.submit(&["--hold", "--", "true"]);
    let explained = user.stdout(&["explain", &held]);
    assert!(explained.contains("is PENDING (HELD)"), "{explained}");
    assert!(explained.contains(&format!("drigs release {held}")), "{explained}");
    user.stdout(&["release", &held]);
    assert!(user.run(&["wait", &held]).status.success());

    // A job too large for any worker waits as infeasible, and can be held and cancelled.
    let waits = user.submit(&["-c", "64", "--", "true"]);
    let explained = user.stdout(&["explain", &waits]);
    assert!(explained.contains("INFEASIBLE"), "{explained}");
    user.stdout(&["hold", &waits]);
    assert!(user.stdout(&["explain", &waits]).contains("is PENDING (HELD)"));
    user.stdout(&["cancel", &waits]);
    assert_eq!(user.run(&["wait", &waits]).status.code(), Some(1));
    assert!(user.stdout(&["explain", &waits]).contains("is CANCELLED"));

    // Requeue a running job, then cancel it. Neither waits for the grace period, because `sleep` ends at SIGTERM.
    let starts = user.path("starts");
    let script = format!("echo x >> '{}'; sleep 1000", starts.display());
    let again = user.submit(&["--grace", "3600", "--", "sh", "-c", &script]);
    wait_until("the job runs", || lines(&starts).len() == 1);
    user.stdout(&["requeue", &again]);
    wait_until("the job runs again", || lines(&starts).len() == 2);
    user.wait_for_state(&again, "RUNNING");
    user.stdout(&["cancel", &again]);
    let waited = user.run(&["wait", &again]);
    assert_ne!(waited.status.code(), Some(0), "{}", text(&waited));
    assert_eq!(user.json(&["inspect", &again])["status"], "CANCELLED");
}

#[test]
fn submit_wait_exits_with_the_jobs_code() {
    let user = User::new();
    for (script, code) in [("exit 0", 0), ("exit 3", 3), ("kill -9 $$", 137), ("kill -15 $$", 143)]
    {
        let output = user.run(&["submit", "--wait", "--", "sh", "-c", script]);
        assert_eq!(output.status.code(), Some(code), "{script}: {}", text(&output));
    }
    let output = user.run(&["submit", "--wait", "-t", "1s", "--grace", "1", "--", "sleep", "1000"]);
    assert_ne!(output.status.code(), Some(0), "the job exceeded its time limit");
    assert!(text(&output).contains("TIMEOUT"), "{}", text(&output));
    // Ctrl-C ends the waiting, not the job.
    let job = user.shell("sleep 1000");
    let waiting = user.start(&["wait", &job]);
    user.wait_for_state(&job, "RUNNING");
    // Tests that run in the background of a shell ignore SIGINT, and so does the client until it has installed its handler.
    wait_until("the client handles SIGINT", || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", waiting.id())).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        u64::from_str_radix(caught.trim(), 16).unwrap() & 0b10 != 0
    });
    signal(waiting.id(), "INT");
    assert_eq!(shell_code(&wait_for_exit(waiting)), 130);
    assert_eq!(user.json(&["inspect", &job])["status"], "RUNNING");
    user.stdout(&["cancel", &job]);
}

#[test]
fn logs_show_why_a_job_failed_to_start() {
    let user = User::new();
    let job = user.submit(&["--", "/no/such/program"]);
    assert_eq!(user.run(&["wait", &job]).status.code(), Some(1));
    let why =
        format!("drigs: task {job}.0 could not be started: `/no/such/program` was not found\n");
    assert_eq!(user.stdout(&["logs", &job]), why);
    assert_eq!(user.stdout(&["logs", "-f", &job]), why);
}

#[test]
fn logs_can_show_timestamps() {
    let user = User::new();
    let go = user.path("go");
    let job = user.shell(&format!(
        "echo first; until [ -e '{}' ]; do sleep 0.05; done; sleep 1.5; printf 'last, '; sleep 1.2; echo and more",
        go.display()
    ));
    // All output since the previous timestamp gets the same time.
    wait_until("the first line has a timestamp", || {
        let dirs = ["worker-1", "worker-2"]
            .map(|worker| user.lab.lab_dir().join(format!("{worker}/attempts/{job}.0.1")));
        let mut files = dirs.iter().flat_map(fs::read_dir).flatten().flatten();
        files.any(|file| file.file_name().to_string_lossy().ends_with(".times"))
    });
    fs::write(&go, "").expect("the file is writable");
    user.wait_for_state(&job, "COMPLETED");
    let printed = user.stdout(&["logs", "--timestamps", &job]);
    let lines: Vec<(&str, &str)> = printed.lines().map(|line| line.split_at(20)).collect();
    let texts: Vec<&str> = lines.iter().map(|(_, text)| *text).collect();
    assert_eq!(texts, ["first", "last, and more"], "{printed}");
    let second = |line: usize| {
        let time = lines[line].0.trim_end();
        time.parse::<jiff::civil::DateTime>().expect("a time")
    };
    let between = second(1).duration_since(second(0)).as_secs();
    assert!(between >= 1, "{printed}");
}

/// Returns the exit status as a shell's `$?` shows it.
fn shell_code(output: &Output) -> i32 {
    let status = output.status;
    status.code().unwrap_or_else(|| 128 + status.signal().expect("an exit code or a signal"))
}

#[test]
fn json_and_yaml_output_have_the_same_keys() {
    let user = User::new();
    let job = user.submit(&["-J", "for-programs", "-a", "0-1", "--", "true"]);
    user.run(&["wait", &job]);
    let cases: &[(&[&str], &[&str])] = &[
        (&["jobs", "-a"], &["job_id", "name", "user", "queue", "status", "reason", "tasks"]),
        (&["inspect", &job], &["job_id", "status", "spec", "task_list"]),
        (&["explain", &job], &["target", "state", "reason", "ended", "lines", "ahead"]),
        (&["workers"], &["worker_id", "name", "state", "cpus", "cpus_used", "gpus", "labels"]),
        (&["gpus"], &["worker", "device_id", "uuid", "model_name", "held_by"]),
        (&["queue", "list"], &["name"]),
        (&["status"], &["cluster_id", "leader", "workers", "workers_ready", "tasks"]),
        (&["cluster", "status"], &["cluster_id", "leader", "term", "members"]),
        (&["wait", &job], &["job_id", "status"]),
        (&["submit", "--dry-run", "--", "true"], &["job_id", "tasks", "warnings"]),
    ];
    for (arguments, keys) in cases {
        let value = user.json(arguments);
        let words: Vec<&str> = arguments.iter().copied().take_while(|it| *it != "--").collect();
        let yaml = user.stdout(&[&["-o", "yaml"], *arguments].concat());
        let yaml: Value = serde_saphyr::from_str(&yaml).expect("YAML");
        let one = |value: &Value| match value {
            Value::Array(all) => all.first().expect("something is listed").clone(),
            other => other.clone(),
        };
        let (json, yaml) = (one(&value), one(&yaml));
        let names = |value: &Value| -> Vec<String> {
            value.as_object().expect("an object").keys().cloned().collect()
        };
        assert_eq!(names(&json), names(&yaml), "{words:?}");
        for key in *keys {
            assert!(json.get(key).is_some(), "{words:?} has no `{key}`: {json}");
        }
    }
    let shown = &user.json(&["jobs", "-a", "--name", "for-programs"])[0];
    assert_eq!(shown["status"], "COMPLETED");
    assert_eq!(shown["tasks"]["completed"], 2);
    assert!(shown["submitted_at"].as_str().expect("a time").ends_with('Z'), "{shown}");
}

#[test]
fn script_directives_and_job_files_set_options() {
    let user = User::new();
    let drigs = user.write(
        "own.sh",
        "#!/bin/sh\n#DRIGS -J own -c 2 --retry 1\n#DRIGS -e COLOUR=blue\necho \"$COLOUR $1 $2\"\n",
    );
    let job = user.submit(&["-c", "1", &drigs, "--wait", "x"]);
    assert!(user.run(&["wait", &job]).status.success());
    assert_eq!(user.stdout(&["logs", &job]), "blue --wait x\n", "a script's arguments are its own");
    let shown = user.json(&["inspect", &job]);
    assert_eq!((&shown["name"], &shown["cpus"]), (&"own".into(), &1.into()), "flags win");
    assert_eq!(shown["spec"]["retry"]["max"], 1);

    let slurm = user.write(
        "slurm.sh",
        "#!/bin/bash\n#SBATCH --job-name=theirs --cpus-per-task=2\n#SBATCH -t 0:30\n\
         echo $SLURM_JOB_ID $SLURM_JOB_NAME $SLURM_CPUS_PER_TASK $SLURM_NNODES\n",
    );
    let job = user.submit(&["--wait", &slurm]);
    assert_eq!(user.stdout(&["logs", &job]), format!("{job} theirs 2 1\n"));
    let shown = &user.json(&["jobs", "-a", "--name", "theirs"])[0];
    assert_eq!((&shown["cpus"], &shown["time_limit_ms"]), (&2.into(), &60_000.into()));

    let file = user.write(
        "job.yaml",
        "name: from-a-file\nresources: {cpus: 1}\nexecution: {entrypoint: 'echo hello'}\n",
    );
    let job = user.submit(&[&file]);
    assert!(user.run(&["wait", &job]).status.success());
    assert_eq!(user.stdout(&["logs", &job]), "hello\n");
}

#[test]
fn workers_can_be_drained_resumed_and_forgotten() {
    // Use a separate cluster: concurrent tests count the shared one's workers.
    let lab = Arc::new(Lab::start(&["--workers", "1", "--lease", "4s"]));
    let user = User { token: lab.token.clone(), lab, dir: tempfile::tempdir().unwrap() };
    let status = |name: &str| {
        let all = user.json(&["workers"]);
        let all = all.as_array().expect("a list").clone();
        all.into_iter().find(|row| row["name"] == name).map(|row| row["state"].clone())
    };
    let dir = user.path("extra");
    let token = user.write("token", &user.lab.token);
    let start = || {
        Command::new(DRIGS)
            .args(["worker", "--name", "extra", "--cpus", "1", "--label", "only=here"])
            .args(["--join", &user.lab.controllers, "--token-file", &token, "--data-dir"])
            .arg(&dir)
            .env_remove("DRIGS_TOKEN")
            .env("DRIGS_RUN_AS", "agent")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("drigs starts")
    };
    let mut agent = start();
    wait_until("the worker has joined", || status("extra") == Some("READY".into()));
    user.stdout(&["worker", "drain", "extra", "--reason", "new fans"]);
    wait_until("the worker is drained", || status("extra") == Some("DRAINED".into()));
    assert!(user.stdout(&["workers", "-o", "wide"]).contains("new fans"));
    let job = user.submit(&["-l", "only=here", "--", "true"]);
    let explained = user.stdout(&["explain", &job]);
    assert!(explained.contains("extra") || explained.contains("drain"), "{explained}");
    user.stdout(&["worker", "resume", "extra"]);
    assert!(user.run(&["wait", &job]).status.success(), "the job runs after the worker resumes");

    signal(agent.id(), "TERM");
    agent.wait().expect("a child process");
    wait_until("the worker is no longer ready", || status("extra") != Some("READY".into()));
    user.stdout(&["worker", "delete", "extra", "--yes"]);
    assert_eq!(status("extra"), None);
}

#[test]
fn a_watch_ends_with_ctrl_c() {
    let user = User::new();
    for verb in [&["jobs", "-a"][..], &["workers"], &["status"], &["cluster", "status"]] {
        let mut watch = user.start(&[verb, &["--watch", "0.1"]].concat());
        let mut shown = BufReader::new(watch.stdout.take().expect("piped")).lines();
        let first = shown.next().expect("a line of output").expect("UTF-8");
        // Concurrent tests change the cluster, so only the first word repeats.
        let begins = first.split_whitespace().next().expect("a non-empty line").to_owned();
        let again = shown.find(|line| line.as_ref().is_ok_and(|line| line.starts_with(&begins)));
        assert!(again.is_some(), "{verb:?} refreshes");
        signal(watch.id(), "INT");
        let output = wait_for_exit(watch);
        assert_eq!(output.status.code(), Some(130), "{verb:?}: {}", text(&output));
    }
}

#[test]
fn help_completions_and_the_lab() {
    let user = User::new();
    let verbs = "submit jobs inspect explain logs wait cancel hold release requeue update workers worker gpus queue \
        reservation status cluster completions lab server controller";
    let deeper =
        ["worker drain", "worker resume", "worker delete", "cluster add", "cluster remove"];
    let more = ["cluster status", "cluster transfer-leader", "lab stop", "lab start", "lab status"];
    for verb in
        verbs.split_whitespace().chain(deeper).chain(more).chain(["queue list", "queue set"])
    {
        let words: Vec<&str> = verb.split(' ').chain(["--help"]).collect();
        let help = user.stdout(&words);
        assert!(help.contains("Usage:") && help.contains("--"), "{verb}:\n{help}");
        assert!(help.len() > 100, "{verb}:\n{help}");
    }
    let all = user.stdout(&["--help"]);
    for verb in verbs.split_whitespace() {
        assert!(all.contains(verb), "{verb} is not in:\n{all}");
    }
    for shell in ["bash", "zsh", "fish"] {
        let script = user.stdout(&["completions", shell]);
        for word in ["submit", "transfer-leader", "demo", "election-min", "stop-all", "drain"] {
            assert!(script.contains(word), "{shell} does not know {word}");
        }
        let file = user.write(shell, &script);
        // Each shell checks the syntax of its completion script.
        match Command::new(shell).args(["-n", &file]).output() {
            Ok(output) => assert!(output.status.success(), "{shell}: {}", text(&output)),
            Err(_) => {
                assert_ne!(shell, "bash", "bash is needed to check its completions");
                test_support::skip(&format!("needs {shell}: its completions were not checked"));
            }
        }
    }
    let lab_dir = user.lab.lab_dir().display().to_string();
    let status = user.stdout(&["lab", "status", "--dir", &lab_dir]);
    for word in ["controller-3", "worker-2", "running", "workers ready"] {
        assert!(status.contains(word), "`{word}` is missing in:\n{status}");
    }
}

#[test]
fn a_lab_is_started_once_and_stopped_by_name() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "1"]);
    let lab_dir = lab.lab_dir().display().to_string();
    lab.kill("controller-1");
    lab.kill("worker-1");
    let status = lab.drigs(&["lab", "status", "--dir", &lab_dir]);
    assert_eq!(status.status.code(), Some(1));
    let hint = format!("controller-1; restart with `drigs lab start --dir {lab_dir}`");
    assert!(text(&status).contains(&hint), "{}", text(&status));
    let living = lab.drigs(&["lab", "start", "controller-2", "--dir", &lab_dir]);
    assert!(text(&living).contains("controller-2 is already running"), "{}", text(&living));
    let unknown = lab.drigs(&["lab", "start", "controller-7", "--dir", &lab_dir]);
    assert!(text(&unknown).contains("choose from worker-1, controller-1"), "{}", text(&unknown));
    assert!(
        lab.run_ok(&["lab", "start", "controller-1", "--dir", &lab_dir])
            .starts_with("Restarted controller-1 ")
    );
    assert!(lab.run_ok(&["lab", "start", "--dir", &lab_dir]).starts_with("Restarted worker-1"));
    lab.run_ok(&["lab", "status", "--dir", &lab_dir]);
    // The harness does not know the processes that `drigs lab start` started.
    let pids = fs::read(format!("{lab_dir}/pids.json")).unwrap();
    let pids: Value = serde_json::from_slice(&pids).unwrap();
    let pids = ["/controllers/1", "/controllers/2", "/controllers/3", "/workers/worker-1"]
        .map(|it| u32::try_from(pids.pointer(it).unwrap().as_u64().unwrap()).unwrap());
    let second = lab.drigs(&["lab", "--detach", "--dir", &lab_dir]);
    assert_eq!(second.status.code(), Some(1));
    for word in ["a local test cluster is already running in", "drigs lab stop --dir"] {
        assert!(text(&second).contains(word), "`{word}` is missing in: {}", text(&second));
    }
    assert!(pids.iter().all(|pid| crate::lab::alive(*pid)), "the first lab keeps running");
    let stopped = lab.drigs(&["lab", "stop", "--dir", &lab_dir]);
    assert!(stopped.status.success(), "{}", text(&stopped));
    assert!(pids.iter().all(|pid| !crate::lab::alive(*pid)), "nothing is left");
    let again = lab.drigs(&["lab", "status", "--dir", &lab_dir]);
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again).contains("no local test cluster is running in"), "{}", text(&again));
}
