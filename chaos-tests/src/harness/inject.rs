//! Writes the control files through which the library in `preload/` injects disk and clock faults. The library documents the
//! format.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

/// The fault controls of one process.
pub struct Injector {
    path: PathBuf,
    file: File,
}

/// Counters maintained by the preload library.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of delayed writes and syncs.
    pub slowed: u64,
    pub failed: u64,
    /// Number of processes that have loaded the library.
    pub loaded: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Write,
    Sync,
}

/// An injected disk error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    pub call: Call,
    pub errno: rustix::io::Errno,
    /// Fail only the next call instead of all calls.
    pub once: bool,
}

const WORDS: usize = 10;
const DELAY: u64 = 0;
const FAILING_WRITES: u64 = 1;
const FAILING_SYNCS: u64 = 3;
const AHEAD: u64 = 5;
const SLOWED: u64 = 6;
const FAILED: u64 = 7;
const LOADED: u64 = 9;

impl Injector {
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(path: PathBuf) -> anyhow::Result<Injector> {
        let context = || format!("cannot create {}", path.display());
        fs::write(&path, [0; WORDS * 8]).with_context(context)?;
        let file = File::options().read(true).write(true).open(&path).with_context(context)?;
        Ok(Injector { path, file })
    }

    /// Returns the environment that preloads `library` and applies disk faults to `dir`.
    pub fn env(&self, library: &Path, dir: &Path) -> Vec<(String, String)> {
        let named = |name: &str, path: &Path| (name.to_owned(), path.display().to_string());
        vec![
            named("LD_PRELOAD", library),
            named("CHAOS_INJECT", &self.path),
            named("CHAOS_INJECT_DIR", dir),
        ]
    }

    /// Delays every write and sync by `micros`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn slow(&self, micros: u64) -> anyhow::Result<()> {
        self.set(DELAY, micros)
    }

    /// # Errors
    /// Fails if the file cannot be written.
    pub fn fail(&self, failure: Failure) -> anyhow::Result<()> {
        let word = match failure.call {
            Call::Write => FAILING_WRITES,
            Call::Sync => FAILING_SYNCS,
        };
        self.set(word + 1, u64::from(failure.errno.raw_os_error().unsigned_abs()))?;
        self.set(word, if failure.once { 1 } else { u64::MAX })
    }

    /// Offsets the process's wall clock by `seconds`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_clock(&self, seconds: i64) -> anyhow::Result<()> {
        self.set(AHEAD, seconds.saturating_mul(1_000_000_000).cast_unsigned())
    }

    /// # Errors
    /// Fails if the file cannot be written.
    pub fn heal_disk(&self) -> anyhow::Result<()> {
        [DELAY, FAILING_WRITES, FAILING_SYNCS].into_iter().try_for_each(|it| self.set(it, 0))
    }

    /// # Errors
    /// Fails if the file cannot be read.
    pub fn counters(&self) -> anyhow::Result<Counters> {
        Ok(Counters {
            slowed: self.get(SLOWED)?,
            failed: self.get(FAILED)?,
            loaded: self.get(LOADED)?,
        })
    }

    fn set(&self, word: u64, value: u64) -> anyhow::Result<()> {
        let written = self.file.write_all_at(&value.to_ne_bytes(), word * 8);
        written.with_context(|| format!("cannot write {}", self.path.display()))
    }

    fn get(&self, word: u64) -> anyhow::Result<u64> {
        let mut bytes = [0; 8];
        let read = self.file.read_exact_at(&mut bytes, word * 8);
        read.with_context(|| format!("cannot read {}", self.path.display()))?;
        Ok(u64::from_ne_bytes(bytes))
    }
}
