//! Keeps the project's environment in a shell whose startup files activate another, as those of conda and pyenv do.

use std::{fs, io, os::unix::fs::PermissionsExt as _, path::Path};

use crate::data::attempt_dir::Launch;

const DIR: &str = "shell";
const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];
/// All three shells accept this syntax. `shell.sh` sets the variables.
const ACTIVATE: &str =
    r#"export PATH="$DRIGS_SHELL_PREFIX/bin:$PATH" "$DRIGS_SHELL_VARIABLE=$DRIGS_SHELL_PREFIX""#;
const RESET: &str = "unset PYTHONHOME; unalias python python3 pip 2>/dev/null || :";
const BASHRC: &str = r#"[ ! -f ~/.bashrc ] || . ~/.bashrc
. "$DRIGS_SHELL_DIR/activate""#;
const ZSHENV: &str = r#"ZDOTDIR=$DRIGS_SHELL_ZDOTDIR
[ ! -f "$ZDOTDIR/.zshenv" ] || . "$ZDOTDIR/.zshenv"
. "$DRIGS_SHELL_DIR/activate"
[[ ! -o interactive ]] || sched +0 '. "$DRIGS_SHELL_DIR/activate"'"#;

/// Writes the wrapper and its startup files into `env`. Returns the value for `SHELL`, unless the job's shell is of another kind.
pub fn install(env: &Path, shell: Option<&str>) -> io::Result<Option<String>> {
    let dir = env.join(DIR);
    fs::create_dir_all(&dir)?;
    let files = [
        ("start", include_str!("shell.sh")),
        ("activate.fish", ACTIVATE),
        ("activate", &format!("{ACTIVATE}; {RESET}")),
        ("bashrc", BASHRC),
        (".zshenv", ZSHENV),
    ];
    files.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text))?;
    // Service accounts have a shell that runs nothing.
    let shell = shell
        .filter(|it| !it.ends_with("/nologin") && !it.ends_with("/false"))
        .unwrap_or("/bin/bash");
    let Some(name) = kind(shell).filter(|_| Path::new(shell).exists()) else { return Ok(None) };
    let (path, start) = (dir.join(name), dir.join("start"));
    let words = shlex::try_join([&*start.to_string_lossy(), shell]).map_err(io::Error::other)?;
    fs::write(&path, format!("#!/bin/sh\nexec /bin/sh {words} \"$@\"\n"))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
    Ok(Some(path.display().to_string()))
}

/// If the command is a shell, starts it through the wrapper.
pub fn wrap(launch: &mut Launch) {
    let Some(setup) = launch.setup.as_ref().filter(|it| it.environment.is_some()) else { return };
    if kind(&launch.argv[0]).is_some() {
        launch.argv.splice(
            ..0,
            ["/bin/sh".into(), setup.dir.join(DIR).join("start").display().to_string()],
        );
    }
}

fn kind(program: &str) -> Option<&'static str> {
    SHELLS.into_iter().find(|it| Path::new(program).ends_with(it))
}
