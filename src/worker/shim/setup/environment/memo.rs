//! Small results that a build keeps in the user's cache, so that later builds of the same project can leave out a step.

use std::{fmt::Debug, fs, io::Write as _, path::PathBuf};

use super::build::Build;

/// The prefixes of the variables that configure the installers.
const SETTINGS: [&str; 4] = ["UV_", "PIP", "POETRY_", "PDM_"];

/// One result for the job's dependency files, options and installer settings.
pub struct Memo {
    path: PathBuf,
    inputs: blake3::Hash,
}

impl Memo {
    /// Only the result for the latest `inputs` is kept.
    pub fn new(build: &Build<'_>, topic: &str, inputs: &dyn Debug) -> Memo {
        let hash = |it: &dyn Debug| blake3::hash(format!("{it:?}").as_bytes());
        let settings =
            build.job_env.iter().filter(|(name, _)| SETTINGS.iter().any(|it| name.starts_with(it)));
        let name = hash(&(&build.key, topic, Vec::from_iter(settings))).to_hex();
        Memo { path: build.cache.join("drigs-memos").join(&*name), inputs: hash(inputs) }
    }

    pub fn get(&self) -> Option<Vec<u8>> {
        let bytes = fs::read(&self.path).ok()?;
        let (checksum, value) = bytes.split_first_chunk::<32>()?;
        (self.checksum(value) == *checksum).then(|| value.to_vec())
    }

    pub fn text(&self) -> Option<String> {
        String::from_utf8(self.get()?).ok()
    }

    /// After an error, the next build repeats the step.
    pub fn set(&self, value: &[u8]) {
        let dir = self.path.with_file_name("");
        let _ = fs::create_dir_all(&dir).and_then(|()| {
            let mut draft = tempfile::NamedTempFile::new_in(&dir)?;
            draft.write_all(&[&self.checksum(value).as_bytes()[..], value].concat())?;
            Ok(draft.persist(&self.path)?)
        });
    }

    /// Detects other inputs, and a file that a power cut has damaged.
    fn checksum(&self, value: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(self.inputs.as_bytes(), value)
    }
}
