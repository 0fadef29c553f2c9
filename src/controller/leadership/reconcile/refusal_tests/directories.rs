//! A job without an upload runs only where its submitter's directory is, unless it could never run there.

use super::*;
use drigs_core::model::submit_context::{DIRECTORY_ID, NEEDS_DIRECTORY};
use drigs_core::model::{DirectoryId, DirectoryMatch};
use drigs_core::scheduler::directory::{self, PathAnswer};

/// Turns one word for each worker into its answer. The first letter is its directory, `e` a missing environment and `d` a missing dataset.
fn answers(words: &str) -> BTreeMap<WorkerId, PathAnswer> {
    let answer = |word: &str| {
        let directory = Some(match word.as_bytes()[0] {
            b'S' => DirectoryMatch::Same,
            b'B' => DirectoryMatch::SameMachine,
            b'R' => DirectoryMatch::ReadOnly,
            b'C' => DirectoryMatch::Copy,
            b'M' => DirectoryMatch::Missing,
            _ => return None,
        });
        let [environments, dataset_paths] = ['e', 'd'].map(|it| u32::from(word.contains(it)));
        let missing = MissingPaths { environments, dataset_paths, ..MissingPaths::default() };
        Some(PathAnswer { missing, directory })
    };
    (1..)
        .map(WorkerId)
        .zip(words.split(' '))
        .filter_map(|(id, it)| Some((id, answer(it)?)))
        .collect()
}

/// Submits job 1 on the machine `a`, and returns the warning, or the reason for its refusal.
fn submit(cluster: &mut Cluster, options: &str, words: &str) -> String {
    cluster.script(&["level 30"]);
    let state = &cluster.world.state;
    let command = parse_command(&format!("job j cpus 1 {options}"), state);
    let Command::SubmitJob(mut submission) = command else { panic!("not a submission") };
    let id =
        DirectoryId { path: "/p".into(), host: "a.example.org".into(), ..DirectoryId::default() };
    let choice =
        match directory::choose(state, &submission.user, &submission.spec, &id, &answers(words)) {
            Ok(choice) => choice,
            Err(refusal) => return refusal,
        };
    if !choice.workers.is_empty() {
        submission.spec.env.insert(NEEDS_DIRECTORY.to_owned(), String::new());
    }
    submission.preferred = choice.workers;
    cluster.world.apply(Command::SubmitJob(submission)).unwrap();
    choice.warning.unwrap_or_default()
}

#[test]
fn the_submission_names_the_workers_that_are_left_out() {
    for (options, words, workers, warning) in [
        ("", "S S S", "a b c", ""),
        (
            "",
            "S C M",
            "a",
            "only on a, because `/p` is another directory on b, and is missing on c;",
        ),
        ("", "S R ?", "a", "is not writable for the job on b, and is not yet confirmed on c;"),
        ("", "? C R", "a", "only on a"),
        ("", "B C C", "a", "only on a"),
        ("", "B S C", "b", "only on b"),
        ("", "R R C", "a b", "only on a, b"),
        ("", "R R R", "a b c", ""),
        ("", "Se S S", "b c", "comes without your Python environment or datasets on a;"),
        ("", "Se Se C", "", "your own Python environment"),
        ("", "Sd C Cd", "", "`/p` is only on a, where the job cannot run"),
        ("", "M C M", "a b c", ""),
        ("", "M M M", "a b c", ""),
        ("nodes 2", "Se S C", "", "your own Python environment"),
        ("nodes 2", "S ? C", "", "only on a"),
        ("nodes 4", "S C C", "", "only on a"),
        ("nodes 3", "S S C", "", "`/p` is only on a, b, where the job cannot run"),
    ] {
        let mut cluster = Cluster::new("a b c", &[]);
        let said = submit(&mut cluster, &format!("array 0-8 {options}"), words);
        let is_refused = cluster.world.state.jobs.is_empty();
        assert_eq!(is_refused, said.contains("cannot run"), "{words}: {said}");
        assert_eq!(if is_refused { String::new() } else { cluster.run_on() }, workers, "{words}");
        assert!(said.contains(warning) && said.is_empty() == warning.is_empty(), "{words}: {said}");
        assert!(
            said.is_empty() || said.contains("`--files .`") || said.contains("`--project`"),
            "{said}"
        );
    }
}

#[test]
fn no_task_runs_in_a_copy_while_a_worker_has_the_directory() {
    let kinds = ["S", "Se", "R", "C", "M", "?"];
    for index in 0..kinds.len().pow(3) {
        let words = [1, 6, 36].map(|it| kinds[index / it % 6]);
        let Some(own) = words.iter().position(|it| it.starts_with('S')) else { continue };
        let mut cluster = Cluster::new("a b c", &[]);
        if submit(&mut cluster, "array 0-3", &words.join(" ")).contains("cannot run") {
            assert!(!words.contains(&"S"), "{words:?}");
            continue;
        }
        cluster.script(&[&format!("drain {}", ["a", "b", "c"][own])]);
        for worker in cluster.run_on().bytes().filter(|it| *it != b' ') {
            let found = words[usize::from(worker - b'a')];
            assert!(found == "S" || (found == "R" && !words.contains(&"S")), "{words:?}");
        }
        assert!(cluster.job().failed.is_empty(), "{words:?}");
    }
}

#[test]
fn a_job_waits_for_its_directory_until_it_is_released() {
    for (then, expected, is_lost) in [
        (&["drain a"][..], "", false),
        (&["silence a"], "", true),
        (&["silence a", "hold 1", "release 1"], "", true),
        (&["silence a", "release 1"], "b", false),
        (&["silence a", "add-directory-workers 1 2"], "b", false),
    ] {
        let mut cluster = Cluster::new("a b", &[]);
        submit(&mut cluster, "", "S C");
        cluster.script(then);
        let warning = directory::lost_warning(&cluster.world.state, JobId(1), cluster.job());
        assert_eq!(warning.is_some_and(|it| it.contains("only on a, which")), is_lost, "{then:?}");
        assert_eq!(
            cluster.job().spec.needs_directory(),
            then.last() != Some(&"release 1") || is_lost
        );
        assert_eq!(cluster.run_on(), expected, "{then:?}");
    }
}

#[test]
fn a_refused_job_fails_instead_of_running_in_a_copy() {
    let mut cluster = Cluster::new("bad1 b", &[]);
    submit(&mut cluster, "", "S C");
    assert_eq!((cluster.run_on().as_str(), cluster.job().failed.len()), ("bad1", 1));
}

#[test]
fn a_job_gains_only_workers_that_have_everything() {
    let mut cluster = Cluster::new("a b c d e", &[]);
    submit(&mut cluster, "", "S ? ? ? ?");
    assert_eq!(directory::gained(cluster.job(), &answers("S S Se R B")).to_string(), "2");
}

#[test]
fn a_task_whose_directory_is_unavailable_never_runs_out_of_tries() {
    // The first is how the previous release's workers say it.
    for (level, says_it) in [(31, true), (32, true), (32, false)] {
        let level = format!("level {level}");
        let mut cluster = Cluster::new("a", &[&level, "job j cpus 1 directory-on 1"]);
        for number in 1..=20 {
            cluster.world.advance(cluster.world.now + Millis::from_secs(60));
            cluster.script(&["place 1.0 on a"]);
            let message = Some(if says_it { Ending::LACKS_DIRECTORY } else { "reworded" }.into());
            let lost = Ending::new(EndReason::NodeLost, cluster.world.now);
            let phase = Phase::Ended(Ending { message, lacks_directory: !says_it, ..lost });
            let attempt = format!("1.0.{number}").parse().unwrap();
            let report = AttemptReport { attempt, epoch: Epoch(1), phase };
            for command in commands_for(&cluster.world.state, WorkerId(1), &[report]) {
                cluster.world.apply(command).unwrap();
            }
        }
        assert_eq!(cluster.run(), "1 ok");
    }
}

#[test]
fn a_submission_can_be_repeated_after_its_directory_has_changed() {
    let mut cluster = Cluster::new("a", &["level 30"]);
    let command = parse_command("job j cpus 1", &cluster.world.state);
    for identity in ["before", "after"] {
        let Command::SubmitJob(mut submission) = command.clone() else {
            panic!("not a submission")
        };
        submission.spec.env.insert(DIRECTORY_ID.to_owned(), identity.to_owned());
        cluster.world.apply(Command::SubmitJob(submission)).unwrap();
    }
    assert_eq!(cluster.world.state.counters.jobs_submitted, 1);
    assert_eq!(cluster.job().spec.env[DIRECTORY_ID], "before");
}
