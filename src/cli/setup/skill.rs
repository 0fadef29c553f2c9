//! `drigs skill`: prints or installs the instructions for coding agents, in the Agent Skills format (<https://agentskills.io>).

use std::{
    env, fs,
    io::{self, Write as _},
    path::PathBuf,
};

use clap::Args;
use serde_json::json;

use crate::{Failure, screen::document::Document};
use drigs_client::telemetry::sanitize::sanitize;

const SKILL: &str = include_str!("SKILL.md");

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct SkillArgs {
    /// Write DIR/drigs/SKILL.md, replacing an earlier version [default: ~/.agents/skills]
    #[arg(long, value_name = "DIR", num_args = 0..=1)]
    install: Option<Option<PathBuf>>,
}

const EXAMPLES: &str = "\
Examples:
  drigs skill
  drigs skill --install
  drigs skill --install .claude/skills     for one agent, in this project";

pub fn run(args: &SkillArgs, is_json: bool, document: &Document) -> Result<(), Failure> {
    let (text, result) = match &args.install {
        None => (SKILL.to_owned(), json!({ "skill": SKILL })),
        Some(dir) => {
            let path = install(dir.clone())?.display().to_string();
            (format!("installed {path}\n"), json!({ "done": "installed", "path": path }))
        }
    };
    document.edit(|it| *it = result);
    if is_json { Ok(()) } else { Ok(io::stdout().write_all(sanitize(&text).as_bytes())?) }
}

fn install(dir: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let dir = dir.or_else(|| Some(env::home_dir()?.join(".agents/skills"))).ok_or_else(|| {
        Failure::usage("cannot locate your home directory; give a directory: --install DIR")
    })?;
    // The format requires a directory with the skill's name.
    let (dir, file) = (dir.join("drigs"), dir.join("drigs/SKILL.md"));
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(&file, SKILL));
    written.map_err(|error| Failure::cannot_write(&file, error))?;
    Ok(file)
}
