//! Completes a job's settings from the submitter's shell and directory, and sends the job with its files.

use std::{fs, io::Read as _};

use super::context;
use super::laptop::{self, Laptop};
use super::{added_files, files::Upload, project};
use crate::context::platform::Platform;
use crate::{Failure, Screen, Session};
use drigs_client::api::{ApiError, ErrorReason, SubmitRequest, Submitted, blob::is_incomplete};
use drigs_client::spec::{Draft, InputError, SubmitContext, files::Selection, launchers};
use drigs_core::model::{
    DirectoryId, JobSpec, exports,
    submit_context::{Export, SEALED_VARIABLES, SUBDIRECTORY},
};

/// A validated job whose `--files` are not uploaded yet.
#[derive(Clone, Debug)]
pub struct Prepared {
    pub spec: JobSpec,
    upload: Option<Upload>,
    laptop: Option<Laptop>,
}

impl Prepared {
    /// Whether the job is certain to run in another directory than the submitter's.
    pub(super) fn leaves_this_directory(&self) -> bool {
        let has_own = self.spec.has_files() || self.spec.has_empty_directory();
        has_own || self.upload.is_some() || self.laptop.is_some()
    }

    pub(super) fn new(draft: Draft, env: &SubmitContext) -> Result<Prepared, InputError> {
        let directory = env.directory.as_deref().unwrap_or("/");
        let (draft, platform) = (project::with_defaults(draft, directory)?, Platform::current()?);
        let draft = context::with_default_export(draft)?;
        let exports_usual = draft.export.unwrap_or_default() == Export::Usual;
        let draft = match platform {
            Platform::Linux => context::capture(draft),
            Platform::Laptop => laptop::with_relative_script(draft, directory),
        };
        let mut prepared = Prepared::from_complete(draft, env, platform)?;
        if let Some(dir) = prepared.spec.env.get_mut(SUBDIRECTORY) {
            // The leader then makes the job's paths relative to the upload's top.
            dir.insert_str(0, "./");
        }
        if exports_usual {
            context::add_exports(&mut prepared.spec, platform);
        }
        match platform {
            Platform::Linux => context::identify(&mut prepared.spec)?,
            Platform::Laptop => laptop::record_directory(&mut prepared.spec, directory),
        }
        Ok(prepared)
    }

    /// Prepares a job that repeats another. It takes nothing from this shell or directory unless a flag says so.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn repeated(mut draft: Draft, screen: &Screen<'_>) -> Result<Prepared, InputError> {
        let platform = Platform::current()?;
        let captures = draft.export.is_some() && platform == Platform::Linux;
        if draft.export.is_some() {
            exports::take(&mut draft.env);
            draft.env.remove(SEALED_VARIABLES);
        }
        let draft = if captures { context::capture(draft) } else { draft };
        let mut prepared = Prepared::from_complete(draft, &submit_env(screen), platform)?;
        // The owner may have replaced the directory since.
        let recorded = DirectoryId::of(&prepared.spec);
        let mut renewed = prepared.spec.clone();
        context::identify(&mut renewed)?;
        let is_own = |new: DirectoryId| {
            recorded.map_or(new.is_environment, |old| old.is_on_machine_of(&new))
        };
        if DirectoryId::of(&renewed).is_some_and(is_own) {
            prepared.spec = renewed;
        }
        Ok(prepared)
    }

    fn from_complete(
        mut draft: Draft,
        env: &SubmitContext,
        platform: Platform,
    ) -> Result<Prepared, InputError> {
        let directory = env.directory.as_deref().unwrap_or("/");
        let warnings = added_files::renew(&mut draft, directory);
        let project = project::select(&mut draft, directory)?;
        let mut upload = Upload::select(&mut draft, directory)?.map(|it| it.warn(warnings));
        if let Some((note, warnings)) = project {
            upload = upload.map(|it| it.for_project(note, warnings));
        }
        upload.iter().for_each(|it| it.record_origin(&mut draft));
        let (spec, laptop) = match platform {
            Platform::Linux => (draft.finish(env)?, None),
            Platform::Laptop => (laptop::finish(draft, env)?, Some(Laptop::current(directory))),
        };
        let upload = upload.map(|it| it.checked_against(&spec, platform));
        let mut prepared = Prepared { upload, spec, laptop };
        if launchers::divides_threads(&prepared.spec, &|path| prepared.read_script(path)) {
            launchers::mark(&mut prepared.spec);
        }
        Ok(prepared)
    }

    pub fn has_files(&self) -> bool {
        self.upload.is_some()
    }

    /// Returns the files to upload.
    pub(super) fn selection(&self) -> Option<&Selection> {
        self.upload.as_ref().map(|it| &*it.selection)
    }

    /// Reads at most `limit` bytes of the file that the job will have at `path`, if that is to be uploaded.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read_uploaded(
        &self,
        path: &std::path::Path,
        limit: u64,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let Some(file) = self.upload.as_ref().and_then(|it| it.selection.files.get(path)) else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        let read =
            std::fs::File::open(&file.path).and_then(|it| it.take(limit).read_to_end(&mut bytes));
        read.map_err(|error| {
            Failure::failed(format!("cannot read `{}`: {error}", path.display()))
        })?;
        Ok(Some(bytes))
    }

    /// Returns a warning about a launcher in a script that the command runs, which the controller does not read.
    pub(super) fn launcher_warning(&self) -> Option<String> {
        launchers::script_warning(&self.spec, &|path| self.read_script(path))
    }

    fn read_script(&self, path: &std::path::Path) -> Option<String> {
        match self.upload {
            Some(_) if path.is_relative() => {
                let path = &self.selection()?.here.join(path.strip_prefix(".").unwrap_or(path));
                String::from_utf8(self.read_uploaded(path, launchers::MAX_FILE_BYTES).ok()??).ok()
            }
            Some(_) | None => launchers::read_shared(&self.spec, path),
        }
    }

    /// Uploads the job's files and submits the job. The `build` callback creates the submit request from the job spec.
    ///
    /// # Errors
    /// The upload fails, or the job is rejected.
    pub async fn submit(
        &self,
        session: &mut Session<'_>,
        build: impl FnOnce(JobSpec) -> SubmitRequest,
    ) -> Result<Submitted, Failure> {
        Ok(self.clone().send(&mut build(self.spec.clone()), session).await??)
    }

    /// Uploads the job's files and submits the job. The outer error means that a check or the upload failed, so no job was created. The inner
    /// error comes from the submission.
    pub(super) async fn send(
        &mut self,
        request: &mut SubmitRequest,
        session: &mut Session<'_>,
    ) -> Result<Result<Submitted, ApiError>, Failure> {
        self.attach(request, session).await?;
        let answer = session.api.submit(request.clone()).await;
        self.repeat_if_needed(answer, request, session).await
    }

    /// Uploads the job's files, and makes the request refer to them.
    pub(super) async fn attach(
        &mut self,
        request: &mut SubmitRequest,
        session: &mut Session<'_>,
    ) -> Result<(), Failure> {
        if let Some(laptop) = &self.laptop
            && let Some(warning) = laptop.check(&request.spec)?
        {
            session.screen.note(format!("drigs: warning: {warning}"));
        }
        let Some(upload) = &mut self.upload else { return Ok(()) };
        match Box::pin(upload.attach(request, session)).await {
            // A local refusal is about the size of the files or their links, and a virtual environment often causes both.
            Err(refusal) if refusal.kind.is_none() => {
                *upload = upload.without_venvs().ok_or(refusal)?;
                Box::pin(upload.attach(request, session)).await
            }
            attached => attached,
        }
    }

    /// Submits the job again if another upload can cure the error in `answer`.
    pub(super) async fn repeat_if_needed(
        &self,
        answer: Result<Submitted, ApiError>,
        request: &mut SubmitRequest,
        session: &mut Session<'_>,
    ) -> Result<Result<Submitted, ApiError>, Failure> {
        let (Some(upload), api) = (&self.upload, session.api) else { return Ok(answer) };
        let should_repeat = match &answer {
            // The store lost or collected a chunk since it was uploaded.
            Err(error) if is_incomplete(error) => {
                Box::pin(upload.attach(request, session)).await?;
                true
            }
            Err(error) if error.reason == Some(ErrorReason::KeyReused) => {
                Box::pin(upload.switch_form(request, session)).await
            }
            Ok(_) | Err(_) => false,
        };
        Ok(if should_repeat { api.submit(request.clone()).await } else { answer })
    }
}

pub fn submit_env(screen: &Screen<'_>) -> SubmitContext {
    SubmitContext {
        now: screen.now(),
        time_zone: screen.time_zone.clone(),
        directory: Some(working_dir()),
    }
}

/// Returns the working directory. Prefers a valid `$PWD`, which preserves symbolic links.
fn working_dir() -> String {
    let physical = std::env::current_dir().ok();
    let logical = std::env::var("PWD")
        .ok()
        .filter(|logical| logical.starts_with('/') && fs::canonicalize(logical).ok() == physical);
    logical
        .or_else(|| physical.and_then(|path| path.to_str().map(str::to_owned)))
        .unwrap_or_else(|| String::from("/"))
}
