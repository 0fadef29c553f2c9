//! Builds the programs to which a lab is upgraded. Each is a small executable that runs the program under test.

use std::{fs, path::Path};

use anyhow::Context as _;

use super::machine::{DRIGS, SCRATCH};
use crate::harness::{process::run, summary::version};

pub struct Release {
    pub path: String,
    /// The name by which machines report it.
    pub hash: String,
}

/// The variable that keeps a lab below its program's feature level. Every release removes it.
pub const LEVEL_LIMIT: &str = "DRIGS_MAX_FEATURE_LEVEL";

const SOURCE: &str = r#"
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

const char *name = NAME;

int main(int count, char **args) {
    if (count > 1 && strcmp(args[1], "controller") == 0) {
        unsetenv(LEVEL_LIMIT);
        alarm(LIFETIME);
    }
    execv(DRIGS, args);
    return 127;
}
"#;

impl Release {
    /// Builds a program that differs from those with other names. Its controller dies after `lifetime` seconds, if given.
    pub fn build(name: &str, lifetime: Option<u32>) -> anyhow::Result<Release> {
        let (source, path) = (format!("{SCRATCH}/release.c"), format!("{SCRATCH}/release-{name}"));
        let strings = [("NAME", name), ("LEVEL_LIMIT", LEVEL_LIMIT), ("DRIGS", DRIGS)];
        let strings = strings.map(|(name, text)| format!("#define {name} {text:?}\n")).concat();
        let lifetime = lifetime.unwrap_or(0);
        fs::write(&source, format!("{strings}#define LIFETIME {lifetime}\n{SOURCE}"))?;
        run("cc", &["-o", &path, &source])?;
        Ok(Release { hash: blake3::hash(&fs::read(&path)?).to_string(), path })
    }
}

/// Returns the highest feature level of the program under test.
pub fn feature_level() -> anyhow::Result<u32> {
    let version = version(Path::new(DRIGS))?;
    let level = version.split_once("feature level ").map(|(_, rest)| rest.trim_end_matches(')'));
    level.and_then(|it| it.parse().ok()).with_context(|| format!("no feature level in `{version}`"))
}
