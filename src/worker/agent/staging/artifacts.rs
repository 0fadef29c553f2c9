//! Reads an attempt's artifacts for an upload, and describes what was left out.

use std::{
    io::Read,
    path::{Path, PathBuf},
};

use super::{glob, plan::Plan, user};
use drigs_client::blob::{self, Entry, Sink, WalkOptions, Walked};
use drigs_core::model::{Collect as _, EndReason, Ending};

/// Maximum number of problems or notes that an outcome's message lists.
const MAX_LISTED: usize = 3;
/// Maximum number of notes about links whose targets are not uploaded.
const MAX_DANGLING: usize = 20;

/// Adds the artifacts of `plan` to `sink`. Gives the calling thread the rights of the job's user.
pub fn read(plan: Plan, sink: &mut dyn Sink) -> blob::Result<Walked> {
    user::switch_thread(plan.account.as_ref())?;
    let dir =
        user::WorkingDir::open(&plan.working_dir.clone().unwrap_or_default(), plan.aliases())?;
    read_in(&dir, &plan.artifacts, sink)
}

/// Adds what `patterns` name in `dir` to `sink`. Call it as the job's user.
pub fn read_in(
    dir: &user::WorkingDir,
    patterns: &[String],
    sink: &mut dyn Sink,
) -> blob::Result<Walked> {
    let mut paths = Vec::new();
    for pattern in patterns {
        paths.extend(glob::expand(dir.root(), Path::new(pattern))?);
    }
    let uploaded = paths.iter().filter_map(|path| blob::relative_path(path).ok()).into_set();
    let mut dangling = Vec::new();
    let mut check = |entry: &Entry, contents: &mut dyn Read| {
        if let Some(target) = entry.link_destination()?
            && !target.ancestors().any(|path| uploaded.contains(path))
            && dangling.len() < MAX_DANGLING
        {
            dangling.push(format!(
                "stored the symbolic link `{}` without its target `{}`, which is not among the artifacts",
                entry.path.display(),
                Path::new(".").join(target).display()
            ));
        }
        sink.add(entry, contents)
    };
    let mut walked = blob::walk(dir.root(), &paths, WalkOptions::default(), &mut check)?;
    walked.skipped.append(&mut dangling);
    // A wildcard also matches broken links.
    let is_named = |path: &PathBuf| patterns.iter().any(|it| Path::new(it) == path);
    let (named, matched): (Vec<_>, Vec<_>) = walked.missing.drain(..).partition(is_named);
    walked.missing = named;
    walked.skipped.extend(matched.iter().take(MAX_DANGLING).map(|path| {
        format!("skipped the symbolic link `{}`: its target does not exist", path.display())
    }));
    Ok(walked)
}

/// Describes the artifacts that an upload lacks, or returns `None` if it is complete. A path that does not exist counts only if
/// `expects_all` is set.
pub fn describe_omissions(walked: &Walked, expects_all: bool) -> Option<String> {
    let missing = walked.missing.iter().filter(|_| expects_all);
    let missing = missing.map(|path| format!("the artifact `{}` does not exist", path.display()));
    let problems = summarize(&Vec::from_iter(missing.chain(walked.refused.iter().cloned())))?;
    Some(match walked.entries {
        0 => problems,
        _ => format!("{problems}; the other artifacts were uploaded"),
    })
}

/// Joins the first few of `messages`. Returns `None` if there are none.
pub fn summarize(messages: &[String]) -> Option<String> {
    let listed = messages[..messages.len().min(MAX_LISTED)].join("; ");
    match messages.len() {
        0 => None,
        1..=MAX_LISTED => Some(listed),
        _ => Some(format!("{listed}; further paths are affected too (this list is truncated)")),
    }
}

/// Records `problem` with a job's results in its outcome. A job that had not succeeded keeps its reason, which stays first in the
/// message. A successful job ends with `reason` and without an exit code; see [`Ending::lacks_results`].
pub fn record_problem(outcome: &mut Ending, reason: EndReason, problem: &str) {
    let text = match (outcome.reason == EndReason::Success, &outcome.message) {
        (true, _) => {
            (outcome.reason, outcome.exit_code) = (reason, None);
            "the command succeeded, but its results are incomplete"
        }
        (false, None) => "the command did not succeed; its results are also incomplete",
        (false, Some(_)) => "the job's results are also incomplete",
    };
    outcome.append_message(&format!("{text}: {problem}"));
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use drigs_core::model::Timestamp;

    struct Paths(Vec<String>);

    impl Sink for Paths {
        fn add(&mut self, entry: &Entry, _: &mut dyn Read) -> blob::Result<()> {
            self.0.push(entry.path.display().to_string());
            Ok(())
        }
    }

    fn upload(dir: &Path, pattern: &str) -> (Vec<String>, Walked) {
        let (working_dir, artifacts) = (Some(dir.to_owned()), vec![pattern.to_owned()]);
        let alias = Some("/workspace".into());
        let mut paths = Paths(Vec::new());
        let plan = Plan { working_dir, artifacts, alias, ..Plan::default() };
        let walked = read(plan, &mut paths).unwrap();
        (paths.0, walked)
    }

    /// jfrog/jfrog-cli#2691, gocd/gocd#1377, actions/upload-artifact#139.
    #[test]
    fn broken_links_outside_links_and_sockets_are_only_noted() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        fs::create_dir(&out).unwrap();
        fs::write(out.join("model"), "x").unwrap();
        symlink("gone", out.join("broken")).unwrap();
        symlink("/var/log/debug.log", out.join("log")).unwrap();
        std::os::unix::net::UnixListener::bind(out.join("socket")).unwrap();
        for (pattern, stored, notes) in
            [("out", &["out", "out/broken", "out/model"][..], 2), ("out/*", &["out/model"], 3)]
        {
            let (paths, walked) = upload(dir.path(), pattern);
            assert_eq!(paths, stored);
            assert_eq!((describe_omissions(&walked, true), walked.skipped.len()), (None, notes));
        }
        let problem = describe_omissions(&upload(dir.path(), "out/broken").1, true);
        assert_eq!(problem.as_deref(), Some("the artifact `out/broken` does not exist"));
    }

    /// actions/upload-artifact#92.
    #[test]
    fn patterns_pass_through_absolute_links_under_each_name_of_the_directory() {
        let parent = tempfile::tempdir().unwrap();
        let (real, alias) =
            (parent.path().canonicalize().unwrap().join("real"), parent.path().join("alias"));
        fs::create_dir_all(real.join("run")).unwrap();
        symlink(&real, &alias).unwrap();
        for name in ["run/a.pt", "run/log"] {
            fs::write(real.join(name), "x").unwrap();
        }
        for (link, base) in
            [("l1", real.as_path()), ("l2", &alias), ("l3", Path::new("/workspace"))]
        {
            symlink(base.join("run"), real.join(link)).unwrap();
        }
        assert_eq!(upload(&alias, "l?/*.pt").0, ["l1/a.pt", "l2/a.pt", "l3/a.pt"]);
        assert_eq!(upload(&alias, "l?/log").0, ["l1/log", "l2/log", "l3/log"]);
    }

    #[test]
    fn a_link_whose_target_is_not_an_artifact_is_noted() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("out")).unwrap();
        symlink(dir.path().join("saved/e9.pt"), dir.path().join("out/best.pt")).unwrap();
        let note = "stored the symbolic link `out/best.pt` without its target `./saved/e9.pt`, which is not among the artifacts";
        assert_eq!(upload(dir.path(), "out").1.skipped, [note]);
        assert!(upload(dir.path(), ".").1.skipped.is_empty());
    }

    #[test]
    fn the_jobs_own_failure_comes_first() {
        let ended = |reason, code| {
            let mut outcome = Ending { exit_code: Some(code), ..Ending::new(reason, Timestamp(0)) };
            record_problem(&mut outcome, EndReason::Exit, "the store is full");
            (outcome.to_string(), outcome.lacks_results())
        };
        let text = "EXIT: the command succeeded, but its results are incomplete: the store is full";
        assert_eq!(ended(EndReason::Success, 0), (text.to_owned(), true));
        let text = "EXIT (exit code 3): the command did not succeed; its results are also incomplete: the store is full";
        assert_eq!(ended(EndReason::Exit, 3), (text.to_owned(), false));
    }
}
