//! `drigs slurm install`: creates Slurm's commands as symbolic links to this program.

use std::{
    env, fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use clap::Args;

use crate::Failure;
use drigs_client::telemetry::print_stderr;

/// The Slurm commands that DRIGS implements.
pub const COMMANDS: [&str; 8] =
    ["sbatch", "srun", "salloc", "squeue", "scancel", "sacct", "sinfo", "scontrol"];

/// The file names of the programs that can run the Slurm commands.
const PROGRAMS: [&str; 3] = ["drigs", "drigs-controller", "drigs-worker"];

#[derive(Args, Debug)]
pub struct InstallArgs {
    /// Directory for the links, such as ~/.local/bin. It is created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Creates all links, or none if the directory has another program under one of the names. Replaces links to another DRIGS.
pub fn run(args: &InstallArgs, out: &mut dyn io::Write) -> Result<(), Failure> {
    let dir = &args.dir;
    let program = env::current_exe()
        .map_err(|error| Failure::failed(format!("cannot find this program's path: {error}")))?;
    let taken: Vec<&str> =
        COMMANDS.into_iter().filter(|name| is_foreign(&dir.join(name), &program)).collect();
    if !taken.is_empty() {
        return Err(Failure::failed(format!(
            "{} already has {}, which DRIGS did not install; nothing was changed. Choose another directory, and put it first on PATH",
            dir.display(),
            taken.join(", ")
        )));
    }
    create_links(dir, &program).map_err(|error| Failure::cannot_write(dir, error))?;
    writeln!(out, "installed {} in {}", COMMANDS.join(", "), dir.display())?;
    let path = env::var_os("PATH").unwrap_or_default();
    let first = env::split_paths(&path).map(|dir| dir.join("sbatch")).find(|file| file.exists());
    match first {
        None => print_stderr(format_args!(
            "drigs: add {} to PATH to use the installed Slurm commands",
            dir.display()
        )),
        Some(first) if is_foreign(&first, &program) => print_stderr(format_args!(
            "drigs: PATH finds {} instead of the DRIGS version; put {} first on PATH to use the installed Slurm commands",
            first.display(),
            dir.display()
        )),
        Some(_) => {}
    }
    Ok(())
}

/// Creates `dir`, and in it a link to `program` for each command. Fails if another program has one of the names.
pub fn create_links(dir: &Path, program: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for link in COMMANDS.map(|name| dir.join(name)) {
        match fs::read_link(&link) {
            Ok(target) if target == program => continue,
            Ok(_) if !is_foreign(&link, program) => fs::remove_file(&link)?,
            Ok(_) | Err(_) => {}
        }
        // The tasks of a step create the same links at the same time.
        let is_created = || fs::read_link(&link).is_ok_and(|target| target == program);
        symlink(program, &link).or_else(|error| if is_created() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Whether something exists at `file` that is not a symbolic link to `program` or to another DRIGS program.
pub fn is_foreign(file: &Path, program: &Path) -> bool {
    let Ok(target) = fs::read_link(file) else { return file.exists() };
    let target = fs::canonicalize(file).unwrap_or(target);
    let name = target.file_name().and_then(|name| name.to_str());
    target != program && !name.is_some_and(|name| PROGRAMS.contains(&name))
}
