//! Decides which files Git ignores: by asking Git in a repository, and otherwise from the ignore files.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
};

use super::patterns::Patterns;
use drigs_core::model::{GitHistory, GitState, GitTag, Project};

/// Variables that Git sets for hooks. They would make it use one repository for every directory.
const REPOSITORY_VARIABLES: [&str; 4] =
    ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR"];

/// A file name that only a rule for all files matches.
const ANY_NAME: &str = "\x01\x01\x01\x01\x01\x01\x01\x01";

/// Git's rules for the entries of one directory. All paths are canonical.
#[derive(Clone, Debug)]
pub enum Rules {
    /// The entries of each directory that Git tracks or would add. It ignores all others.
    Listed(Rc<BTreeMap<PathBuf, BTreeSet<PathBuf>>>),
    /// The `.gitignore` files, where Git cannot be asked.
    Patterns(Patterns),
    /// Nothing is ignored, except inside repositories further down.
    Disabled,
}

impl Rules {
    /// Returns the rules for `directory`. Outside a repository, the `.gitignore` files from its ancestor `top` down apply.
    ///
    /// # Errors
    /// An ignore file cannot be read.
    pub fn new(directory: &Path, top: &Path, warnings: &mut Vec<String>) -> Result<Rules, String> {
        let Some(repository) = repository(directory) else {
            return Rules::read(Patterns::default(), top, directory, warnings);
        };
        ls_files(directory, warnings).or_else(|cause| {
            warnings.push(format!(
                "Git cannot list the files of `{}`, so its ignore files alone decide, and also leave out tracked files that match them. {cause}",
                repository.display()
            ));
            Rules::read(excludes(repository, warnings)?, repository, directory, warnings)
        })
    }

    /// Returns the rules of the `.gitignore` files from `top` down to `directory`, which take precedence over `patterns`.
    ///
    /// # Errors
    /// An ignore file cannot be read.
    pub fn read(
        mut patterns: Patterns,
        top: &Path,
        directory: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<Rules, String> {
        let levels: Vec<_> = directory.ancestors().take_while(|it| it.starts_with(top)).collect();
        for level in levels.into_iter().rev() {
            if level != top && patterns.excludes(level, true) {
                return Ok(Rules::Listed(Rc::default()));
            }
            patterns.add(&level.join(".gitignore"), level, warnings)?;
        }
        Ok(Rules::Patterns(patterns))
    }

    /// Returns the rules for a subdirectory that these rules do not ignore.
    ///
    /// # Errors
    /// An ignore file cannot be read.
    pub fn enter(&self, directory: &Path, warnings: &mut Vec<String>) -> Result<Rules, String> {
        match self {
            Rules::Listed(listed) if listed.contains_key(directory) => Ok(self.clone()),
            _ if directory.join(".git").exists() => Rules::new(directory, directory, warnings),
            // A submodule that is not checked out, or a directory in place of a tracked file.
            Rules::Listed(_) => {
                let top = repository(directory).unwrap_or(directory);
                Rules::read(excludes(top, warnings)?, top, directory, warnings)
            }
            Rules::Patterns(above) => Rules::read(above.clone(), directory, directory, warnings),
            Rules::Disabled => Ok(Rules::Disabled),
        }
    }

    pub fn ignores(&self, path: &Path, is_directory: bool) -> bool {
        match self {
            Rules::Listed(listed) => {
                !path.parent().and_then(|it| listed.get(it)).is_some_and(|it| it.contains(path))
            }
            Rules::Patterns(patterns) => patterns.excludes(path, is_directory),
            Rules::Disabled => false,
        }
    }

    /// Whether rules from [`Rules::read`] ignore everything in `directory`, apart from exceptions such as a `.gitkeep`.
    pub fn ignores_new_files(&self, directory: &Path) -> bool {
        self.ignores(&directory.join(ANY_NAME), false)
    }

    /// Returns the entries that Git lists in `directory`. A file system that ignores case may spell them differently.
    pub fn listed(&self, directory: &Path) -> BTreeSet<PathBuf> {
        match self {
            Rules::Listed(listed) => listed.get(directory).cloned().unwrap_or_default(),
            Rules::Patterns(_) | Rules::Disabled => BTreeSet::new(),
        }
    }
}

/// Whether Git ignores `directory` or everything in it, apart from exceptions and tracked files. `top` is that of [`Rules::new`].
pub fn is_ignored_directory(directory: &Path, top: &Path) -> bool {
    // The selection reports the ignore files that cannot be read.
    let rules = match repository(directory) {
        Some(top) => excludes(top, &mut Vec::new()).map(|it| (it, top)),
        None => Ok((Patterns::default(), top)),
    };
    let rules = rules.and_then(|(above, top)| Rules::read(above, top, directory, &mut Vec::new()));
    rules.is_ok_and(|it| it.ignores_new_files(directory))
}

/// Returns the commit of the repository that contains `directory`, or `None` if there is none or Git cannot tell.
pub fn git_state(directory: &Path) -> Option<GitState> {
    repository(directory)?;
    let arguments = ["--no-optional-locks", "status", "--porcelain=v2", "--branch", "-unormal"];
    let output = git(directory).args(arguments).output().ok().filter(|it| it.status.success())?;
    let text = String::from_utf8_lossy(&output.stdout);
    let commit = text.lines().find_map(|line| line.strip_prefix("# branch.oid "))?;
    let dirty = text.lines().any(|line| !line.starts_with('#'));
    (commit != "(initial)").then(|| GitState { commit: commit.to_owned(), dirty, history: None })
}

/// Returns the history of the commit of [`git_state`]. `python/drigs/git.py` asks the same questions.
pub fn git_history(directory: &Path) -> Option<GitHistory> {
    let ask = |words: &str, more: &[String]| {
        let output = git(directory).args(words.split(' ')).args(more).output().ok();
        Some(
            String::from_utf8(output.filter(|it| it.status.success())?.stdout)
                .ok()?
                .trim()
                .to_owned(),
        )
    };
    let mut tags: Vec<GitTag> = Vec::new();
    for (annotated, describe) in [(true, "describe --long"), (false, "describe --long --tags")] {
        let mut excluded = Vec::new();
        while excluded.len() < GitHistory::MAX_TAGS / 2
            && let Some(text) = ask(describe, &excluded)
        {
            let (name, distance) = text.rsplit_once('-')?.0.rsplit_once('-')?;
            let runs = name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
            let pattern = runs.map(|run| {
                if run[0].is_ascii_digit() { "[0-9]*".into() } else { String::from_utf8_lossy(run) }
            });
            excluded.push(format!("--exclude={}", String::from_iter(pattern)));
            if name.len() <= Project::MAX_NAME && tags.iter().all(|it| it.name != name) {
                tags.push(GitTag {
                    name: name.to_owned(),
                    distance: distance.parse().ok()?,
                    annotated,
                });
            }
        }
    }
    let head = ask("log -1 --no-show-signature --format=%ct:%h", &[])?;
    let (time, hash) = head.split_once(':')?;
    Some(GitHistory {
        commits: ask("rev-list --count HEAD --", &[])?
            .parse::<u32>()
            .ok()?
            .min(GitHistory::MAX_COMMITS),
        time: time.parse().ok()?,
        abbrev: hash.len() as u32,
        branch: ask("symbolic-ref --short HEAD", &[]).filter(|it| it.len() <= Project::MAX_NAME),
        modified: !ask("--no-optional-locks status --porcelain -uno", &[])?.is_empty(),
        tags,
        submodules: BTreeMap::new(),
    })
}

fn git(directory: &Path) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(directory);
    for name in REPOSITORY_VARIABLES {
        git.env_remove(name);
    }
    git
}

fn repository(directory: &Path) -> Option<&Path> {
    directory.ancestors().find(|it| it.join(".git").exists())
}

fn ls_files(directory: &Path, warnings: &mut Vec<String>) -> Result<Rules, String> {
    let mut git = git(directory);
    git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let output = git.output().map_err(|error| format!("Install `git`: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = format!("Git says: {}", stderr.split_whitespace().collect::<Vec<_>>().join(" "));
    if !output.status.success() {
        return Err(message);
    }
    if !stderr.is_empty() {
        warnings.push(message);
    }
    let mut listed = BTreeMap::<PathBuf, BTreeSet<PathBuf>>::new();
    for name in output.stdout.split(|byte| *byte == 0) {
        let path: PathBuf = directory.join(OsStr::from_bytes(name)).components().collect();
        for (entry, parent) in path.ancestors().zip(path.ancestors().skip(1)) {
            if entry == directory || !listed.entry(parent.into()).or_default().insert(entry.into())
            {
                break;
            }
        }
    }
    Ok(Rules::Listed(Rc::new(listed)))
}

/// Reads the user's global ignore file and the repository's `info/exclude`. See gitrepository-layout(5).
fn excludes(repository: &Path, warnings: &mut Vec<String>) -> Result<Patterns, String> {
    let mut git_dir = repository.join(".git");
    if let Ok(text) = fs::read_to_string(&git_dir) {
        git_dir = repository.join(text.trim_start_matches("gitdir:").trim());
    }
    if let Ok(text) = fs::read_to_string(git_dir.join("commondir")) {
        git_dir.push(text.trim());
    }
    let mut patterns = Patterns::default();
    let global = ignore::gitignore::gitconfig_excludes_path();
    for file in global.into_iter().chain([git_dir.join("info/exclude")]) {
        patterns.add(&file, repository, warnings)?;
    }
    Ok(patterns)
}
