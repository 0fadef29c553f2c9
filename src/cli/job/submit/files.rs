//! Uploads the `--files` of a submission.
//!
//! The files normally go to the blob store. If that is not possible, a small upload is sent *inline* instead: as an archive inside
//! the job spec, which every version of the controller and worker accepts.

mod editable;
mod links;
pub(crate) mod python;
mod send;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{Failure, Session, context::platform::Platform, screen::progress};
use drigs_client::api::{
    SubmitRequest,
    blob::{Scope, is_full},
};
use drigs_client::blob::{self, Progress, Validator};
use drigs_client::spec::{
    self, Draft, InputError, Span,
    files::{LeftOut, Reason, Selection},
};
use drigs_core::model::{
    BlobHash, Bytes, Collect as _, Files, GitHistory, GitState, JobSpec, Project, Remote,
    Sort as _, TreeRef, submit_context::SUBDIRECTORY,
};

/// A dummy reference to uploaded files, so that a job spec can be validated before its files are uploaded.
const PLACEHOLDER: TreeRef = TreeRef { root: BlobHash([0; 32]), size: Bytes(0) };
/// Maximum number of warnings of one kind.
const MAX_WARNINGS: usize = 5;

/// The files that `--files` selects.
#[derive(Clone, Debug)]
pub struct Upload {
    pub selection: Arc<Selection>,
    directory: PathBuf,
    size: Bytes,
    /// The flag or job file line that selected the files, for error messages.
    span: Span,
    /// Messages about files that the job will not get, or not use.
    warnings: Vec<String>,
    /// Says which dependency files a project uses.
    note: Option<String>,
}

impl Upload {
    /// Collects the files to upload for `--files`, and removes those paths from the draft job spec. Returns `None` if there are no
    /// paths.
    ///
    /// # Errors
    /// A path does not exist or cannot be listed.
    pub fn select(draft: &mut Draft, directory: &str) -> Result<Option<Upload>, InputError> {
        if draft.files.is_empty() {
            return Ok(None);
        }
        let span = draft.places.get("files").cloned().unwrap_or_else(|| Span::new("files"));
        if draft.remote.files.replace(PLACEHOLDER).is_some() {
            return Err(span.error("cannot be combined with `files_handle`"));
        }
        let paths = draft.files.drain(..).map(|path| spec::absolute(&path, Some(directory)));
        let paths: Result<Vec<PathBuf>, String> = paths.map(|path| Ok(path?.into())).collect();
        let paths = paths.map_err(|it| span.error(it))?;
        let upload = Upload::new(&paths, directory.into(), span)?;
        if let Some(here) = upload.selection.here.to_str().filter(|it| !it.is_empty()) {
            draft.env.insert(SUBDIRECTORY.to_owned(), here.to_owned());
        }
        Ok(Some(upload))
    }

    fn new(paths: &[PathBuf], directory: PathBuf, span: Span) -> Result<Upload, InputError> {
        let mut selection = Selection::new(paths, &directory).map_err(|it| span.error(it))?;
        let mut warnings = std::mem::take(&mut selection.warnings);
        warnings.truncate(MAX_WARNINGS);
        links::redirect(&mut selection, paths);
        warnings.extend(links::broken(&selection).take(MAX_WARNINGS));
        let size = selection.size();
        Ok(Upload { selection: Arc::new(selection), directory, size, span, warnings, note: None })
    }

    pub fn warn(mut self, warnings: Vec<String>) -> Upload {
        self.warnings.extend(warnings);
        self
    }

    /// Adds warnings about the files that the job's command names but will not get, and about originals that it may import.
    /// Leaves out a laptop's virtual environments, whose programs do not run on a worker.
    pub fn checked_against(mut self, spec: &JobSpec, platform: Platform) -> Upload {
        let words = spec.command.iter().flat_map(|it| possible_paths(it)).into_set();
        let missing = words.into_iter().filter_map(|word| self.left_out_warning(word, spec));
        let missing: Vec<String> = missing.take(MAX_WARNINGS).collect();
        self.warnings.extend(missing);
        if platform == Platform::Linux {
            self.warnings.extend(editable::warnings(spec, &self.selection));
            return self;
        }
        let Some(mut smaller) = self.without_venvs() else { return self };
        smaller.warnings.append(&mut self.warnings);
        smaller
    }

    /// Returns a copy of this upload that omits the Python virtual environments inside its directories, or `None` if it has none.
    pub fn without_venvs(&self) -> Option<Upload> {
        let venvs = self.selection.files.iter().filter_map(|(name, file)| {
            let venv = name.parent().filter(|_| name.ends_with("pyvenv.cfg"))?;
            let is_requested = self.selection.roots.iter().any(|root| root.starts_with(venv));
            let path = file.path.parent().filter(|_| !is_requested)?.to_owned();
            Some((venv.to_owned(), LeftOut { path, reason: Reason::VirtualEnvironment }))
        });
        let venvs = venvs.into_map();
        if venvs.is_empty() {
            return None;
        }
        let warnings = venvs.keys().map(|venv| {
            format!("left out the virtual environment `{}`; install its packages on the worker, and list the directory in .drigsignore", venv.display())
        });
        let warnings = warnings.collect();
        let mut selection = Selection::clone(&self.selection);
        let is_kept = |name: &Path| !venvs.keys().any(|venv| name.starts_with(venv));
        selection.files.retain(|name, _| is_kept(name));
        selection.left_out.retain(|name, _| is_kept(name));
        selection.empty_directories.retain(|name| is_kept(name));
        selection.left_out.extend(venvs);
        let size = selection.size();
        Some(Upload { selection: Arc::new(selection), size, warnings, ..self.clone() })
    }

    /// Leaves out the virtual environments, which the worker's own replaces, and adds the messages.
    pub fn for_project(mut self, note: String, warnings: Vec<String>) -> Upload {
        self.note = Some(note);
        self.warnings.extend(warnings);
        match self.without_venvs() {
            Some(smaller) => Upload { warnings: self.warnings, ..smaller },
            None => self,
        }
    }

    /// Records what was left out, and the state of the Git repository of the submitter's directory if any uploaded path is there.
    pub fn record_origin(&self, draft: &mut Draft) {
        draft.project.left_out = self.left_out_data();
        let files = &self.selection.files;
        let here = self.directory.canonicalize().ok();
        let here = here.filter(|here| files.values().any(|file| file.path.starts_with(here)));
        let Some(git) = here.as_deref().and_then(spec::files::git_state) else { return };
        (draft.project.commit, draft.project.dirty) = (Some(git.commit), Some(git.dirty));
        let history =
            here.as_deref().filter(|_| draft.is_project()).and_then(spec::files::git_history);
        draft.project.history =
            history.map(|it| GitHistory { submodules: self.submodules(), ..it });
    }

    /// Returns the value of [`GitHistory::submodules`].
    fn submodules(&self) -> BTreeMap<String, GitState> {
        let files = self.selection.files.iter();
        let packages =
            files.filter(|(it, _)| it.ends_with("pyproject.toml") || it.ends_with("setup.py"));
        let roots = packages.filter_map(|(name, file)| {
            let mut parents = name.ancestors().zip(file.path.ancestors());
            let (name, path) = parents.find(|(_, path)| path.join(".git").exists())?;
            let is_valid = |it: &&str| {
                (1..=Project::MAX_NAME).contains(&it.len()) && !it.contains(char::is_control)
            };
            Some((name.to_str().filter(is_valid)?, path))
        });
        let states = roots.into_map().into_iter().filter_map(|(name, path)| {
            let history = spec::files::git_history(path);
            Some((name.to_owned(), GitState { history, ..spec::files::git_state(path)? }))
        });
        states.take(GitHistory::MAX_SUBMODULES).into_map()
    }

    /// Returns the least deep of the paths that were left out, apart from hidden directories and what Python's tools create.
    fn left_out_data(&self) -> Vec<String> {
        let is_generated = |path: &Path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            ["__pycache__", ".pyc", ".egg-info", ".DS_Store"].iter().any(|end| name.ends_with(end))
                || name.starts_with('.') && path.is_dir()
                || path.join("pyvenv.cfg").exists()
        };
        let is_data = |(name, it): &(&PathBuf, &LeftOut)| {
            !it.path.ancestors().take(name.components().count()).any(is_generated)
        };
        let mut all = Vec::from_iter(&self.selection.left_out);
        all.order_by_key(|(name, _)| name.components().count());
        let names = all.into_iter().filter(is_data).filter_map(|(name, _)| name.to_str());
        let names = names.filter(|it| {
            it.len() <= Project::MAX_NAME && *it == it.trim() && !it.contains(char::is_control)
        });
        names.take(Project::MAX_LEFT_OUT).map(str::to_owned).collect()
    }

    /// Uploads the files, unless this is a dry run, and makes the request refer to them.
    ///
    /// # Errors
    /// The files are too large or unreadable, the job would be rejected, or the upload fails.
    pub async fn attach(
        &self,
        request: &mut SubmitRequest,
        session: &mut Session<'_>,
    ) -> Result<(), Failure> {
        if let Some(note) = &self.note {
            session.screen.note(format!("drigs: {note}"));
            // A failure gets a hint only if its error names such a path.
            if let names @ [_, ..] = &request.spec.project().left_out[..] {
                let shown = names[..names.len().min(MAX_WARNINGS)].join("`, `");
                let more = if names.len() > MAX_WARNINGS { " and more" } else { "" };
                session
                    .screen
                    .note(format!("drigs: ignore rules exclude `{shown}`{more} from the upload"));
            }
        }
        session.screen.warn(self.warnings.iter().map(|it| self.span.error(it)));
        let api = session.api;
        let limit = api.rules(session.consistency).await?.settings.max_files_size;
        if self.size > limit {
            return Err(self.too_large(&format!("the limit is {limit}")));
        }
        // A worker would refuse such a path in embedded files too.
        if let Some(error) = self
            .selection
            .files
            .keys()
            .chain(&self.selection.empty_directories)
            .find_map(|it| blob::relative_path(it).err())
        {
            return Err(self.span.error(format!("{error}, or list it in .drigsignore")).into());
        }
        if let Err(problem) = self.validate() {
            return self.fall_back(self.span.error(problem).into(), request, session);
        }
        request.spec.remote_mut().files = Some(TreeRef { size: self.size, ..PLACEHOLDER });
        if request.dry_run {
            return Ok(());
        }
        if self.size > Files::MAX_SIZE {
            // Report a mistyped queue or a missing secret before a long upload.
            api.submit(SubmitRequest { dry_run: true, ..request.clone() }).await?;
        }
        match self.upload(request, limit, session).await {
            Ok(()) => {}
            Err(blob::Error::Store(error)) if is_full(&error) => {
                return self.fall_back(error.into(), request, session);
            }
            Err(error) => {
                let is_transient = error.is_transient();
                let failure = Failure::from(error);
                let cause = &failure.message;
                let message = match is_transient {
                    true => format!("{cause}; submit again to resume the upload"),
                    false => cause.clone(),
                };
                let message = self.span.error(message).to_string();
                return Err(Failure { message, ..failure });
            }
        }
        Ok(())
    }

    /// Switches a submit request between the two ways of sending a job's files: embedded in the job spec, or uploaded to the blob
    /// store. Returns whether the switch succeeded.
    ///
    /// This is for repeating a submission whose first try used the other way. The cluster accepts a repeated idempotency key only
    /// with an identical job spec.
    pub async fn switch_form(
        &self,
        request: &mut SubmitRequest,
        session: &mut Session<'_>,
    ) -> bool {
        if request.spec.files.is_none() {
            return self.inline(&mut request.spec).unwrap_or(false);
        }
        self.upload(request, self.size, session).await.is_ok()
    }

    /// Stores the files, and makes `request` refer to them.
    async fn upload(
        &self,
        request: &mut SubmitRequest,
        limit: Bytes,
        session: &mut Session<'_>,
    ) -> blob::Result<()> {
        let store = session.api.blobs().chunks(Scope::User(Some(request.user.clone())));
        let (selection, counts) = (self.selection.clone(), Progress::default());
        let uploading = send::upload(selection, &self.directory, limit, &store, &counts);
        let screen = &mut session.screen;
        let (summary, walked, times) =
            progress::show(screen, "uploading", Some(self.size.0), &|| counts.done(), uploading)
                .await?;
        screen.warn(walked.changed.iter().chain(&walked.skipped));
        if self.size > Files::MAX_SIZE {
            screen.note(format!("uploaded {} of files; sent {}", self.size, Bytes(counts.sent())));
        }
        let remote = request.spec.remote_mut();
        (remote.files, remote.file_times) = (Some(summary.tree()), Some(times));
        request.spec.files = None;
        Ok(())
    }

    /// Checks that the paths and symbolic links to upload are allowed, without reading any file's contents.
    fn validate(&self) -> Result<(), String> {
        let mut validator = Validator::default();
        let mut entries = self.selection.files.iter().map(|(name, it)| links::to_entry(name, it));
        let problem = self.describe_external_links().or_else(|| {
            entries.find_map(|entry| validator.check(&entry).err()).map(|error| error.to_string())
        });
        problem.map_or(Ok(()), |problem| {
            Err(format!("{problem}. To leave a path out of the upload, list it in .drigsignore"))
        })
    }

    fn describe_external_links(&self) -> Option<String> {
        let all = Vec::from_iter(links::external(&self.selection));
        let listed = all.chunks(MAX_WARNINGS).next()?;
        let names = listed.iter().filter_map(|(name, file)| {
            Some(format!("`{}` -> `{}`", name.display(), file.link.as_ref()?.display()))
        });
        let names = Vec::from_iter(names).join(", ");
        let mut text = format!("symbolic links lead to files that are not uploaded: {names}");
        if all.len() > listed.len() {
            text += &format!(" and {} more", all.len() - listed.len());
        }
        let existing = listed.iter().filter(|(_, file)| file.path.exists());
        let flags = String::from_iter(
            existing.map(|(name, file)| format!(" --files {}", self.typed(name, &file.path))),
        );
        if !flags.is_empty() {
            text += &format!(". To upload their targets, add{flags}");
        }
        Some(text)
    }

    /// Returns a warning if `word` is the name of something that exists here and is left out. The job's own results do not count.
    fn left_out_warning(&self, word: &str, spec: &JobSpec) -> Option<String> {
        let name = &*self.selection.here.join(word.trim_start_matches("./"));
        let (above, entry) =
            name.ancestors().find_map(|it| self.selection.left_out.get_key_value(it))?;
        let path: PathBuf = entry.path.join(name.strip_prefix(above).ok()?).components().collect();
        let checkpoints = spec.checkpoint.as_ref().and_then(|it| it.dir.as_ref());
        let mut results = spec.remote().artifacts.iter().chain(checkpoints);
        let is_result = results.any(|it| name.starts_with(it.trim_start_matches("./")));
        (path.exists() && !is_result && !self.selection.contains(name)).then(|| {
            format!(
                "the command names `{word}`, which is not uploaded because it is {}; if the job reads it, add --files {}",
                entry.reason,
                self.typed(name, &path)
            )
        })
    }

    /// Returns the argument of `--files` for the file at `path`, quoted for a shell.
    fn typed(&self, name: &Path, path: &Path) -> String {
        let is_here = self.directory.join(name).symlink_metadata().is_ok();
        let text = if is_here { name } else { path }.to_string_lossy();
        shlex::try_quote(&text).map_or_else(|_| text.to_string(), String::from)
    }

    /// Falls back to embedding the files in the job spec when they cannot be uploaded to the blob store. Prints the upload error as
    /// a warning, or returns it if the files are too large to embed.
    fn fall_back(
        &self,
        problem: Failure,
        request: &mut SubmitRequest,
        session: &mut Session<'_>,
    ) -> Result<(), Failure> {
        if !self.inline(&mut request.spec)? {
            return Err(problem);
        }
        session.screen.note(format!(
            "drigs: warning: {}. The files are embedded in the job spec instead, which works only up to {} compressed and does not keep their times",
            problem.message,
            Files::MAX_SIZE
        ));
        Ok(())
    }

    /// Embeds the files in the job spec as an archive if they are small enough, and returns whether they were.
    fn inline(&self, spec: &mut JobSpec) -> Result<bool, InputError> {
        let packed = spec::files::pack_if_small(&self.selection);
        let Some(files) = packed.map_err(|error| self.span.error(error))? else { return Ok(false) };
        spec.files = Some(Box::new(files));
        let remote = spec.remote_mut();
        (remote.files, remote.file_times) = (None, None);
        spec.remote.take_if(|remote| **remote == Remote::default());
        Ok(true)
    }

    fn too_large(&self, limit: &str) -> Failure {
        let mut files: Vec<_> = self.selection.files.iter().collect();
        files.order_by_key(|(_, file)| Reverse(file.size));
        let largest =
            files.iter().take(5).map(|(name, it)| format!("{} ({})", name.display(), it.size));
        let message = format!(
            "the upload is {}; {limit}. Leave out data files by listing them in .drigsignore. Largest files: {}",
            self.size,
            largest.collect::<Vec<_>>().join(", ")
        );
        self.span.error(message).into()
    }
}

/// Returns the parts of a command's argument that could be paths: all of it, an option's value, quoted text and words.
pub fn possible_paths(argument: &str) -> impl Iterator<Item = &str> {
    let words = argument.split(|c: char| c.is_whitespace() || "'\"`=,:;&|<>()[]".contains(c));
    let value = argument.split_once('=').map(|(_, value)| value);
    [argument].into_iter().chain(value).chain(argument.split(['\'', '"'])).chain(words)
}
