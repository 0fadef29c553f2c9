//! Runs a submitted script. All file access happens as the job's user.
//!
//! The job runs a copy of the script, so that edits after submission do not affect it. Scripts often locate nearby files through
//! `$0` or `__file__`, so for shells and Python, DRIGS sets these to the path of the original script.
//!
//! That is not done for other interpreters, or if the original has been edited, because a script may read its own file. The script
//! then sees the path of a hidden copy next to the original or, in a job with steps, of the temporary copy. See `docs/guide/environment.md`.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use rustix::process::geteuid;

use crate::data::{attempt_dir::Launch, settings::command};
pub use drigs_core::model::submit_context::script::original_path;
use drigs_core::model::{
    JobSpec,
    submit_context::{
        SCRIPT, SUBMIT_DIR,
        bash::{Bash, bash_env},
        script::{ScriptCommand, normalize},
    },
    text::decode_lossy,
};

/// Python code that runs a copy of a submitted script, while the script sees a different path as its own. The code adds no names to
/// `__main__` and, from Python 3.11 on, does not appear in tracebacks.
///
/// Run it as `python -c CODE SNAPSHOT ORIGINAL PATH ARG…`, where:
///
/// - `SNAPSHOT` is the copy to run;
/// - `ORIGINAL` is the user's file, whose directory is searched for imports;
/// - `PATH` is the value of the script's `__file__`.
const PYTHON_BOOTSTRAP: &str = "\
def _load():
    import os, sys
    from _frozen_importlib_external import SourceFileLoader
    snapshot, original = sys.argv[1:3]
    del sys.argv[:3], globals()['_load']
    if sys.path[0] == '':
        sys.path[0] = os.path.dirname(os.path.realpath(original))
    path = os.path.join(os.getcwd(), sys.argv[0])
    globals().update(__file__=path, __cached__=None, __loader__=SourceFileLoader('__main__', path))
    with open(snapshot, 'rb') as file:
        return file.read(), path, 'exec'
try:
    exec(compile(*_load()))
except BaseException as _error:
    _error.__traceback__ = _error.__traceback__.tb_next
    raise
";
const BASH: &str = "/bin/bash";
/// File name of the temporary copy of a submitted script that bash or zsh reads.
const SHELL_SNAPSHOT: &str = ".drigs-snapshot";
/// File name of the temporary `BASH_ENV` file of a bash that reads startup files.
const BASH_HOOK: &str = ".drigs-startup";
/// Turns the inherited, empty `BASH_SOURCE` into the array in which startup files find their own path.
const RESET_BASH_SOURCE: &str = "export -n BASH_SOURCE; BASH_SOURCE=()\n";
/// Text that suggests that a script uses its own path. Such a script gets a warning if it cannot run from its original directory.
const SELF_REFERENCES: [&str; 5] = ["$0", "${0", "BASH_SOURCE", "__file__", "__dirname"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Language {
    Bash,
    Zsh,
    OtherShell,
    Python,
    Other,
}

/// The script of an attempt and the locations of its copies.
pub struct Script<'a> {
    launch: &'a Launch,
    command: ScriptCommand<'a>,
    /// The program and arguments that precede the script on the job's command line, such as `torchrun` and its options.
    launcher: &'a [String],
    /// The script's path as the user typed it.
    typed: &'a str,
    /// The path of the original script on this worker; `None` for a script from standard input.
    original: Option<PathBuf>,
}

impl<'a> Script<'a> {
    /// Returns the job's submitted script, or `None` if the job is a plain command. Does not access the file system.
    pub fn of(launch: &'a Launch) -> Option<Self> {
        let typed = launch.env.get(SCRIPT)?;
        let (launcher, command) = match &launch.steps {
            Some(steps) => launch.argv.split_at_checked(steps.wrapper_len)?,
            None => command::split_launcher(&launch.argv),
        };
        let command = ScriptCommand::decode(command)?;
        let files = launch.runs_in_its_files().then_some(launch.working_dir.as_str());
        let original = original_path(typed, launch.env.get(SUBMIT_DIR), files);
        Some(Script { launch, command, launcher, typed, original })
    }

    /// Writes the submitted script to disk, and changes the job's command to run it. Call it in the job's working directory.
    /// Returns a warning if the script refers to its own location but cannot run from its original directory.
    ///
    /// # Errors
    /// No temporary directory is writable.
    pub fn install(&self, resolved: &mut Launch) -> io::Result<Option<String>> {
        let (mut interpreter, language) = self.interpreter();
        let text = self.command.text;
        let dir = self.create_temporary_dir()?;
        let snapshot = dir.join(self.command.name);
        write_once(&snapshot, text)?;
        let in_place = self.path_in_original_dir(language);
        let path = path_text(in_place.as_ref().unwrap_or(&snapshot));
        let words = match language {
            Language::Bash => {
                let snapshot = dir.join(SHELL_SNAPSHOT);
                write_once(&snapshot, &(bash_prelude(&path)? + text))?;
                // Bash allows assignments to BASH_SOURCE only if it inherits the variable.
                resolved.env.insert("BASH_SOURCE".to_owned(), String::new());
                if let Some(bash) = self.bash_with_startup_files(&interpreter) {
                    let own = self.launch.env.get("BASH_ENV").map(String::as_str);
                    let ((words, startup), hook) = (bash.with_hook(own), dir.join(BASH_HOOK));
                    write_once(&hook, &format!("{RESET_BASH_SOURCE}{startup}"))?;
                    resolved.env.insert("BASH_ENV".to_owned(), bash_env(&path_text(&hook)));
                    interpreter = words[..words.len() - 1].to_vec();
                }
                vec![path_text(&snapshot)]
            }
            // Zsh would change `$0` while it reads a file with `.`.
            Language::Zsh => {
                let snapshot = dir.join(SHELL_SNAPSHOT);
                write_once(&snapshot, &format!("0={}; {text}", quote(&path)?))?;
                vec![path_text(&snapshot)]
            }
            // The text must not be an argument, which every user of the machine could read.
            Language::OtherShell => {
                vec!["-c".to_owned(), format!(". {}", quote(&path_text(&snapshot))?), path.clone()]
            }
            Language::Python => {
                let original = self.original.as_deref().filter(|path| has_directory(path));
                let original = path_text(original.unwrap_or(Path::new(self.command.name)));
                vec![
                    "-c".to_owned(),
                    PYTHON_BOOTSTRAP.to_owned(),
                    path_text(&snapshot),
                    original,
                    path.clone(),
                ]
            }
            Language::Other => vec![path.clone()],
        };
        resolved.argv = [self.launcher, &interpreter, &words, self.command.args].concat();
        // Batch scripts on other schedulers always run from a copy, so a job with steps needs no warning.
        let is_displaced =
            in_place.is_none() && self.original.is_some() && self.launch.steps.is_none();
        Ok((is_displaced && SELF_REFERENCES.iter().any(|it| text.contains(it))).then(|| {
            format!(
                "the script `{}` runs from a copy at `{path}`, because its directory is missing or read-only on this worker; \
                 submit with `--files` if the script needs the files beside it",
                self.typed
            )
        }))
    }

    /// Removes the temporary copies of the job's script. Files that the job wrote beside them stay.
    pub fn remove_copies(&self) {
        for dir in self.temporary_dirs().filter(|dir| is_owned(dir)) {
            for name in [self.command.name, SHELL_SNAPSHOT, BASH_HOOK] {
                let _ = fs::remove_file(dir.join(name));
            }
            let _ = fs::remove_dir(dir);
        }
        if let Some(original) = &self.original {
            let _ = fs::remove_file(self.hidden_copy(original));
        }
    }

    fn interpreter(&self) -> (Vec<String>, Language) {
        // An interactive bash also runs a script without a `#!` line in bash.
        let (words, name) = match !self.command.text.starts_with("#!") && Path::new(BASH).exists() {
            true => (vec![BASH], "bash"),
            false => (self.command.interpreter(), self.command.interpreter_name()),
        };
        let links_to_bash = fs::canonicalize(words[0]).is_ok_and(|path| path.ends_with("bash"));
        let runs_module = words.iter().flat_map(|it| it.split(' ')).any(|it| it.starts_with("-m"));
        // `#!/bin/sh -` ends the options, which would turn `-c` into a file name.
        let words = words.into_iter().filter(|word| !["-", "--"].contains(word));
        let words: Vec<String> = words.map(str::to_owned).collect();
        let language = if name == "bash" || links_to_bash {
            // Startup files that run before the hook would see the inherited, empty BASH_SOURCE.
            let mut options = words.iter().flat_map(|word| word.split_whitespace());
            let has_profile = options.any(|it| it.starts_with('-') && it.contains(['l', 'i']));
            match has_profile && self.bash_with_startup_files(&words).is_none() {
                true => Language::Other,
                false => Language::Bash,
            }
        } else if name == "zsh" {
            Language::Zsh
        } else if self.command.is_shell() {
            Language::OtherShell
        } else if (name == "python" || name.starts_with("python3")) && !runs_module {
            Language::Python
        } else {
            Language::Other
        };
        (words, language)
    }

    /// Returns the command `interpreter SCRIPT` if it starts a bash that reads startup files and accepts a hook before them.
    fn bash_with_startup_files(&self, interpreter: &[String]) -> Option<Bash> {
        let (command, env) =
            ([interpreter, &[SHELL_SNAPSHOT.to_owned()]].concat(), &self.launch.env);
        let bash = Bash::parse(&command, &|name| env.get(name).cloned())?;
        (bash.reads_bash_env && (bash.is_login || env.contains_key("BASH_ENV"))).then_some(bash)
    }

    /// Returns the path that the script sees in `$0` or `__file__`: the original file, or a hidden copy written beside it.
    /// Returns `None` if neither is usable.
    fn path_in_original_dir(&self, language: Language) -> Option<PathBuf> {
        let (original, text) = (self.original.as_deref()?, self.command.text);
        let is_private = self.launch.runs_in_its_files();
        if is_private && fs::create_dir_all(original.parent()?).is_ok() {
            // The script need not be among the `--files`. On failure, the fallbacks below apply.
            let _ = write_once(original, text);
        }
        let typed = Path::new(self.typed);
        // As on other schedulers, a batch script's path stays valid after the script changes its directory.
        let keeps_typed = self.launch.steps.is_none() && is_same_directory(typed, original);
        let path = if keeps_typed { typed } else { original };
        let current = read_script(path);
        let is_identical = current.as_deref() == Some(text);
        let is_unchanged =
            current.is_some_and(|it| normalize(&decode_lossy(it.as_bytes())) == text);
        let (prefers_original, accepts_original) = match language {
            Language::Bash | Language::Zsh | Language::OtherShell => {
                (is_unchanged, has_directory(original))
            }
            // `multiprocessing` imports `__file__` again, so the file must have the submitted text.
            Language::Python => (is_unchanged, false),
            Language::Other => (is_identical && is_private, is_identical),
        };
        // A job with steps may run its own file again as a step, so the file must have the submitted text. As on other
        // schedulers, it gets no copy in the user's directory.
        if self.launch.steps.is_some() {
            return prefers_original.then(|| path.to_owned());
        }
        let copy = self.hidden_copy(path);
        if !prefers_original && write_once(&copy, text).is_ok() {
            return Some(copy);
        }
        (prefers_original || accepts_original).then(|| path.to_owned())
    }

    fn hidden_copy(&self, original: &Path) -> PathBuf {
        original.with_file_name(format!(".{}-{}", self.unique_name(), self.command.name))
    }

    /// Returns a name for temporary script files that is unique to this attempt and worker, because workers may share a file
    /// system.
    fn unique_name(&self) -> String {
        format!("drigs-{}-{:.12}", self.launch.attempt, self.launch.nonce)
    }

    pub(super) fn temporary_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let tmpdir = self.launch.env.get("TMPDIR").map(String::as_str);
        let parents =
            tmpdir.filter(|dir| dir.starts_with('/')).into_iter().chain(["/tmp", "/dev/shm"]);
        parents.map(|parent| Path::new(parent).join(self.unique_name()))
    }

    fn create_temporary_dir(&self) -> io::Result<PathBuf> {
        let mut last_error = ErrorKind::NotFound.into();
        for dir in self.temporary_dirs() {
            match DirBuilder::new().mode(0o700).create(&dir) {
                Err(error) if !is_owned(&dir) => last_error = error,
                Ok(()) | Err(_) => return Ok(dir),
            }
        }
        Err(last_error)
    }
}

/// Returns bash commands that make a script see `path` as its own location, in `$0` and `BASH_SOURCE`. They go at the start of the
/// script's first line, so that line numbers do not change.
///
/// Bash before 5.0 cannot change `$0`. There, both variables keep the real `$0`, because scripts often compare the two.
fn bash_prelude(path: &str) -> io::Result<String> {
    let path = quote(path)?;
    Ok(format!(
        "{{ export -n BASH_SOURCE; BASH_SOURCE[0]={path}; BASH_ARGV0=$BASH_SOURCE; BASH_SOURCE[0]=$0; }} 2>/dev/null; "
    ))
}

fn quote(text: &str) -> io::Result<String> {
    shlex::try_quote(text).map(String::from).map_err(io::Error::other)
}

/// Creates an executable file, unless an earlier rank of the attempt has created it.
fn write_once(path: &Path, text: &str) -> io::Result<()> {
    match OpenOptions::new().write(true).create_new(true).mode(0o700).open(path) {
        Ok(mut file) => file.write_all(text.as_bytes()),
        Err(_) if is_owned(path) && read_script(path).as_deref() == Some(text) => Ok(()),
        Err(error) => Err(error),
    }
}

fn read_script(path: &Path) -> Option<String> {
    fs::metadata(path).ok().filter(|it| it.is_file() && it.len() <= JobSpec::MAX_SIZE as u64)?;
    fs::read_to_string(path).ok()
}

fn is_owned(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.uid() == geteuid().as_raw() && !it.is_symlink())
}

fn has_directory(file: &Path) -> bool {
    file.with_file_name(".").is_dir()
}

fn is_same_directory(file: &Path, other_file: &Path) -> bool {
    let directory = |file: &Path| fs::canonicalize(file.with_file_name(".")).ok();
    directory(file).is_some_and(|it| Some(it) == directory(other_file))
}

fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
