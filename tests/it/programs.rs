//! Real shell and Python programs, submitted from a user's shell: environment, scripts and output.

mod environment;
mod output;
mod scripts;

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use crate::lab::{DRIGS, Lab, text};

/// `job ARGS…` submits a job and prints its output when it has ended. `finish ID` does the same for a submitted job.
const FUNCTIONS: &str = r#"
finish() { local code=0; timeout 120 drigs wait "$1" >/dev/null 2>&1 || code=$?; drigs logs "$1"; return $code; }
job() { local id; id=$(drigs submit --parsable "$@") && finish "$id"; }
"#;

/// A lab and a project directory.
struct Project {
    lab: Lab,
    dir: PathBuf,
}

impl Project {
    fn new() -> Project {
        Project::with_workers("1", &[])
    }

    fn with_workers(count: &str, env: &[(&str, &str)]) -> Project {
        let lab = Lab::start_with(&["--workers", count], env);
        lab.wait_for_feature_level();
        fs::set_permissions(lab.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let dir = lab.dir.path().join("my project");
        fs::create_dir(&dir).unwrap();
        Project { lab, dir }
    }

    fn write(&self, name: &str, contents: &str) {
        let path = self.dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }

    /// Runs `commands` with `bash -e` in the project directory. Returns stdout and stderr, with that directory written as `~`.
    #[track_caller]
    fn run(&self, commands: &str) -> String {
        let bin = Path::new(DRIGS).parent().unwrap();
        let output = Command::new("bash")
            .args(["-ec", &format!("exec 2>&1{FUNCTIONS}{commands}")])
            .current_dir(&self.dir)
            .env_clear()
            .envs(env::var_os("HOME").map(|home| ("HOME", home)))
            .env("PATH", format!("{}:{}", bin.display(), env::var("PATH").unwrap()))
            .env("DRIGS_CONTROLLERS", &self.lab.controllers)
            .env("DRIGS_TOKEN", &self.lab.token)
            .output()
            .unwrap();
        assert!(output.status.success(), "{commands}\n{}", text(&output));
        text(&output).replace(self.dir.to_str().unwrap(), "~")
    }
}
