//! Adapts the script and environment captured at submission to a job that runs in a container, where host paths are not valid.

use crate::system::env::{SERVICE_PORT, SERVICE_PREFIX, is_inherited, is_portable};
use crate::system::network::{has_password, is_proxy_url};
use crate::{agent::driver::Work, shim::script::original_path};
use drigs_core::model::submit_context::{
    self, SCRIPT, SUBMIT_DIR, Variables, script::ScriptCommand,
};
use drigs_core::model::{Collect as _, exports::LeftBehind};

/// Shell code that starts a submitted script inside a container. It runs the original file if the container has it with the same
/// text, and otherwise a temporary copy. Minimal images have no `/tmp`, but every container has its own `/dev/shm`.
///
/// Usage: `sh -c THIS NAME TEXT ORIGINAL INTERPRETER OPTION ARG…`. `THIS` is this code. `NAME`, `TEXT` and `ORIGINAL` are the
/// script's file name, contents and original path. `OPTION` is one argument for the interpreter, or empty.
const SCRIPT_BOOTSTRAP: &str = r#"_file=$2 _interpreter=$3 _option=$4
if ! [ -f "$2" ] || [ "$(cat "$2"; echo .)" != "$1." ]; then
  _file=$(mktemp -d 2>/dev/null || echo /dev/shm)/$0 && printf %s "$1" >"$_file" || exit 126
  chmod u+x "$_file" 2>/dev/null
  if [ -d "${2%/*}" ]; then export PYTHONPATH="${2%/*}${PYTHONPATH:+:$PYTHONPATH}"; fi
fi
shift 4
exec "$_interpreter" ${_option:+"$_option"} "$_file" "$@""#;

/// Returns a copy of the job description whose command and environment variables are valid inside a container.
pub fn adapt(work: &Work) -> Work {
    let captured = submit_context::captured(&work.env)
        .filter(|(name, _)| is_portable(name) || is_chosen(work, name));
    let mut env: Variables = captured.chain(submit_context::explicit(&work.env)).into_map();
    for name in [SERVICE_PORT, SERVICE_PREFIX] {
        env.extend(work.env.get(name).map(|value| (name.to_owned(), value.clone())));
    }
    let argv = script_command(work).unwrap_or_else(|| work.argv.clone());
    Work { env, argv, ..work.clone() }
}

/// Whether the container gets the variable `name` of its launch. It does not get those that only describe the worker.
pub fn reaches_container(work: &Work, name: &str) -> bool {
    let is_exported = || submit_context::captured(&work.env).any(|it| it.0 == name);
    work.env.contains_key(name) || !is_inherited(name) || is_chosen(work, name) && is_exported()
}

/// The client has already left the machine's variables out, unless the job has `--export ALL`.
fn is_chosen(work: &Work, name: &str) -> bool {
    ["PYTHONPATH", "TZ"].contains(&name) && LeftBehind::of(&work.env).is_some()
}

/// Whether a proxy variable must be kept out of containers. A container cannot reach a proxy on the host's loopback, and `ps`
/// would show a proxy's password in Docker's arguments.
pub fn is_host_only_proxy(name: &str, url: &str) -> bool {
    let host = url.split_once("://").map_or(url, |(_, host)| host);
    let is_loopback = ["localhost", "127.", "[::1]"].iter().any(|it| host.starts_with(it));
    is_proxy_url(name) && is_loopback || has_password(name, url)
}

fn script_command(work: &Work) -> Option<Vec<String>> {
    let (typed, script) = (work.env.get(SCRIPT)?, ScriptCommand::decode(&work.argv)?);
    let files = work.working_dir.as_deref().filter(|_| work.files.is_some());
    let original = original_path(typed, work.env.get(SUBMIT_DIR), files).unwrap_or_default();
    let interpreter = script.interpreter();
    let option = interpreter.get(1).copied().unwrap_or_default();
    let umask = submit_context::umask(&work.env).map(|mask| format!("umask {mask:03o}\n"));
    let bootstrap = umask.unwrap_or_default() + SCRIPT_BOOTSTRAP;
    let words = [
        "/bin/sh",
        "-c",
        &bootstrap,
        script.name,
        script.text,
        original.to_str()?,
        interpreter[0],
        option,
    ];
    Some(words.into_iter().map(str::to_owned).chain(script.args.iter().cloned()).collect())
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::agent::driver::native::{launch_in_container, testing::work};
    use crate::system::env::env_var;

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| env_var((name, (*value).to_owned()))).collect()
    }

    #[test]
    fn a_service_gets_its_port() {
        let work = Work {
            env: variables(&[(SERVICE_PORT, "8080"), (SERVICE_PREFIX, "/ann/app")]),
            ..work()
        };
        assert_eq!(launch_in_container(&work).env[SERVICE_PORT], "8080");
        assert_eq!(launch_in_container(&work).env[SERVICE_PREFIX], "/ann/app");
    }

    #[test]
    fn host_paths_stay_outside() {
        let shell = [
            ("VIRTUAL_ENV", "/host/v"),
            ("PATH", "/host/v/bin"),
            ("LD_PRELOAD", "/host/v.so"),
            ("SEED", "7"),
        ];
        let mut work = work();
        submit_context::capture(&mut work.env, &variables(&shell), submit_context::Export::All);
        let env = launch_in_container(&work).env;
        assert_eq!(env["SEED"], "7");
        assert!(!env.values().any(|value| value.contains("/host/v")), "{env:?}");
        assert!(is_host_only_proxy("HTTPS_PROXY", "http://user:password@proxy:3128"));
        assert!(is_host_only_proxy("http_proxy", "127.0.0.1:3128"));
        assert!(!is_host_only_proxy("http_proxy", "http://proxy:3128"));
        assert!(!is_host_only_proxy("no_proxy", "localhost"));
    }

    #[test]
    fn a_script_runs_from_its_original_only_if_that_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let text = "#!/usr/bin/env bash\n[[ $0 == \"$BASH_SOURCE\" ]] && echo \"$0 $1\"\n";
        let argv = ScriptCommand { name: "job.sh", text, args: &["a  b".to_owned()] }.encode();
        let env = variables(&[(SCRIPT, "job.sh"), (SUBMIT_DIR, dir.path().to_str().unwrap())]);
        let argv = launch_in_container(&Work { argv, env, ..work() }).argv;
        let original = dir.path().join("job.sh");
        for on_disk in [text, "echo edited"] {
            fs::write(&original, on_disk).unwrap();
            let output = Command::new(&argv[0]).args(&argv[1..]).env("TMPDIR", dir.path()).output();
            let printed = String::from_utf8(output.unwrap().stdout).unwrap();
            assert!(printed.ends_with("/job.sh a  b\n"), "{printed}");
            assert_eq!(printed.starts_with(original.to_str().unwrap()), on_disk == text);
        }
    }
}
