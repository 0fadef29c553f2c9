//! Uploads the `--files` of a submission.
//!
//! The files normally go to the blob store. If that is not possible, a small upload is sent *inline* instead: as an archive inside
//! the job spec, which every version of the controller and worker accepts.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::api::{
    SubmitRequest,
    blob::{Scope, is_full},
};
use crate::blob::{
    self, Entry, Kind, Limits, Progress, Sink, Validator, WalkOptions, Walked, Walker,
};
use crate::cli::{Failure, Session, progress};
use crate::model::{BlobHash, Bytes, Capabilities, Files, JobSpec, Remote, TreeRef};
use crate::spec::{self, Draft, InputError, Span, files::Selected};

/// A dummy reference to uploaded files, so that a job spec can be validated before its files are uploaded.
const PLACEHOLDER: TreeRef = TreeRef { root: BlobHash([0; 32]), size: Bytes(0) };
/// The feature level (the version that all controllers support) from which a cluster has a blob store for uploaded files.
const BLOB_STORE_LEVEL: u32 = 9;
const MAX_WARNINGS: usize = 5;

/// The files that `--files` selects.
#[derive(Clone, Debug)]
pub struct Upload {
    paths: Vec<PathBuf>,
    directory: PathBuf,
    /// The Python virtual environments that are left out of the upload.
    omitted: Vec<PathBuf>,
    /// The files to upload, keyed by their paths in the job's working directory.
    files: Arc<BTreeMap<PathBuf, Selected>>,
    size: Bytes,
    /// The flag or job file line that selected the files, for error messages.
    span: Span,
    /// Messages about selected files that the job will not get.
    warnings: Vec<String>,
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
        let (paths, directory) = (paths.map_err(|it| span.error(it))?, PathBuf::from(directory));
        let (mut files, mut warnings) = (BTreeMap::<PathBuf, Selected>::new(), Vec::new());
        let selected =
            spec::files::select(&paths, &directory, &mut warnings).map_err(|it| span.error(it))?;
        for (name, file) in selected {
            if let Some(earlier) = files.get(&name).filter(|earlier| earlier.path != file.path) {
                let (later, earlier) = (file.path.display(), earlier.path.display());
                warnings.push(format!(
                    "`{later}` replaces `{earlier}`, because both get the same name in the job's working directory"
                ));
            }
            files.insert(name, file);
        }
        warnings.extend(files.iter().filter_map(|(name, file)| broken_link(name, file, &files)));
        warnings.truncate(MAX_WARNINGS);
        let (size, omitted) = (total_size(&files), Vec::new());
        Ok(Some(Upload { paths, directory, omitted, files: Arc::new(files), size, span, warnings }))
    }

    /// Returns a copy of this upload that omits the Python virtual environments inside its directories, or `None` if it has none.
    pub fn without_venvs(&self) -> Option<Upload> {
        let venvs = self.files.iter().filter_map(|(name, file)| {
            let venv = file.path.parent().filter(|_| name.ends_with("pyvenv.cfg"))?;
            let is_requested = self.paths.iter().any(|path| path.starts_with(venv));
            name.parent().filter(|_| !is_requested).map(Path::to_owned)
        });
        let omitted: Vec<PathBuf> = venvs.collect();
        if omitted.is_empty() {
            return None;
        }
        let mut files = BTreeMap::clone(&self.files);
        files.retain(|name, _| !omitted.iter().any(|venv| name.starts_with(venv)));
        let warnings = omitted.iter().map(|venv| {
            format!("left out the virtual environment `{}`; install its packages on the worker, and list the directory in .drigsignore", venv.display())
        });
        let (warnings, size) = (warnings.collect(), total_size(&files));
        Some(Upload { omitted, files: Arc::new(files), size, warnings, ..self.clone() })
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
        for warning in &self.warnings {
            session.screen.note(format!("drigs: warning: {}", self.span.error(warning)));
        }
        let (api, consistency) = (session.api, session.consistency);
        let (rules, workers) =
            futures::try_join!(api.rules(consistency), api.workers(consistency))?;
        let limit = rules.settings.max_files_size;
        if self.size > limit {
            return Err(self.too_large(&format!("the limit is {limit}")));
        }
        let capable =
            workers.iter().filter(|it| it.capabilities.contains(Capabilities::BLOBS)).count();
        let has_old_worker = capable < workers.len();
        // Only an upgraded cluster records capabilities. Asking for the level is slower, because that call probes every controller.
        let is_old_cluster = capable == 0 && api.cluster().await?.feature_level < BLOB_STORE_LEVEL;
        if (is_old_cluster || has_old_worker) && self.inline(&mut request.spec)? {
            return Ok(());
        }
        if is_old_cluster {
            return Err(self.too_large(&format!(
                "the upload limit is {} compressed until all controllers are upgraded to feature level {BLOB_STORE_LEVEL}",
                Files::MAX_SIZE
            )));
        }
        if let Err(error) = self.validate() {
            return self.fall_back(
                self.span
                    .error(format!(
                        "{error}. To leave a path out of the upload, list it in .drigsignore"
                    ))
                    .into(),
                request,
                session,
            );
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
            Ok(tree) => request.spec.remote_mut().files = Some(tree),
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
        let Ok(tree) = self.upload(request, self.size, session).await else { return false };
        request.spec.files = None;
        request.spec.remote_mut().files = Some(tree);
        true
    }

    async fn upload(
        &self,
        request: &SubmitRequest,
        limit: Bytes,
        session: &mut Session<'_>,
    ) -> blob::Result<TreeRef> {
        let store = session.api.blobs().chunks(Scope::User(Some(request.user.clone())));
        let (files, counts) = (self.files.clone(), Progress::default());
        let uploading = blob::upload(&store, &counts, move |sink| read(&files, limit, sink));
        let screen = &mut session.screen;
        let (summary, walked) =
            progress::show(screen, "uploading", Some(self.size.0), &|| counts.done(), uploading)
                .await?;
        for warning in walked.changed.iter().chain(&walked.skipped) {
            screen.note(format!("drigs: warning: {warning}"));
        }
        if self.size > Files::MAX_SIZE {
            screen.note(format!("uploaded {} of files; sent {}", self.size, Bytes(counts.sent())));
        }
        Ok(TreeRef { root: summary.root, size: Bytes(summary.size) })
    }

    /// Checks that the paths and symbolic links to upload are allowed, without reading any file's contents.
    fn validate(&self) -> blob::Result<()> {
        let mut validator = Validator::default();
        self.files.iter().try_for_each(|(name, file)| validator.check(&to_entry(name, file)))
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
            "drigs: warning: {}. The files are embedded in the job spec instead, which works only up to {} compressed",
            problem.message,
            Files::MAX_SIZE
        ));
        Ok(())
    }

    /// Embeds the files in the job spec as an archive if they are small enough, and returns whether they were.
    fn inline(&self, spec: &mut JobSpec) -> Result<bool, InputError> {
        let packed = spec::files::pack_if_small(&self.paths, &self.directory, &self.omitted);
        let Some(files) = packed.map_err(|error| self.span.error(error))? else { return Ok(false) };
        spec.files = Some(Box::new(files));
        spec.remote_mut().files = None;
        spec.remote.take_if(|remote| **remote == Remote::default());
        Ok(true)
    }

    fn too_large(&self, limit: &str) -> Failure {
        let mut files: Vec<_> = self.files.iter().collect();
        files.sort_by_key(|(_, file)| Reverse(file.size));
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

fn total_size(files: &BTreeMap<PathBuf, Selected>) -> Bytes {
    Bytes(files.values().fold(0, |sum, file| file.size.0.saturating_add(sum)))
}

fn to_entry(name: &Path, file: &Selected) -> Entry {
    let kind = match fs::read_link(&file.path) {
        Ok(target) => Kind::Symlink { target },
        Err(_) => Kind::File { size: file.size.0, executable: false },
    };
    Entry { path: name.to_owned(), kind }
}

/// Returns a warning if `file` is a symbolic link whose target exists on this machine but is not part of the upload.
fn broken_link(
    name: &Path,
    file: &Selected,
    files: &BTreeMap<PathBuf, Selected>,
) -> Option<String> {
    let target = to_entry(name, file).link_destination().ok()??;
    let is_uploaded = target.ancestors().any(|path| files.contains_key(path))
        || files.range(target.clone()..).next().is_some_and(|(path, _)| path.starts_with(&target));
    (!is_uploaded && file.path.exists()).then(|| {
        let (name, target) = (name.display(), target.display());
        format!(
            "`{name}` is a symbolic link to `{target}`, which is not uploaded; add it to --files"
        )
    })
}

fn read(
    files: &BTreeMap<PathBuf, Selected>,
    limit: Bytes,
    sink: &mut dyn Sink,
) -> blob::Result<Walked> {
    let options = WalkOptions { limits: Limits::with_size(limit.0), require_unchanged: false };
    let mut walker = Walker::new(options, sink);
    for (name, Selected { path, .. }) in files {
        let parent = blob::open_dir(path.parent().unwrap_or(path))?;
        walker.visit(&parent, Path::new(path.file_name().unwrap_or_default()), name)?;
    }
    let walked = walker.finish();
    walked.check()?;
    Ok(walked)
}
