//! Checks that Apptainer can start containers. Every function here may block.

use std::{fs, io, path::Path};

use super::Check;
use crate::agent::driver::apptainer::probe;
use drigs_client::api::WorkerView;
use drigs_core::model::Capabilities;

const NAME: &str = "apptainer";
const INSTALL: &str = "put apptainer on the worker's PATH, in a directory that all users can read";

pub fn check(worker: Option<&WorkerView>) -> Check {
    let announced = worker.map(|it| it.capabilities.contains(Capabilities::APPTAINER));
    let restart = |fix: &str| format!("{fix}; then restart the worker");
    match (probe(true), announced) {
        (None | Some((_, Err(_))), Some(true)) => {
            Check::ok(NAME, "the running worker started a container with Apptainer")
        }
        (None, _) => Check::skipped(
            NAME,
            "Apptainer is not installed; only image files, and --container without Docker, need it",
        ),
        (Some((found, Err(error))), _) => Check::warning(
            NAME,
            format!("{} cannot start a container: {error}", found.program.display()),
            restart(&remedy(&found.program, &error)),
        ),
        (Some((found, Ok(()))), Some(false)) => Check::warning(
            NAME,
            format!("{} works, but the running worker does not use it", found.program.display()),
            restart(INSTALL),
        ),
        (Some((found, Ok(()))), _) => {
            Check::ok(NAME, format!("{} can start containers", found.program.display()))
        }
    }
}

fn remedy(program: &Path, error: &io::Error) -> String {
    let setting = |name: &str| {
        let text = fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/")));
        text.ok().and_then(|it| it.trim().parse::<u64>().ok())
    };
    if error.kind() == io::ErrorKind::PermissionDenied {
        return INSTALL.to_owned();
    }
    for (name, value) in
        [("user.max_user_namespaces", 15_000), ("kernel.unprivileged_userns_clone", 1)]
    {
        if setting(name) == Some(0) {
            return format!(
                "allow user namespaces: as root, write `{name} = {value}` to /etc/sysctl.d/90-apptainer.conf, and run `sysctl --system`"
            );
        }
    }
    if setting("kernel.apparmor_restrict_unprivileged_userns") == Some(1) {
        let prefix = program.ancestors().nth(2).unwrap_or(Path::new("/"));
        return format!(
            "AppArmor restricts user namespaces, as on Ubuntu 24.04: as root, write `abi <abi/4.0>, profile apptainer \"{}\" flags=(unconfined) {{ userns, }}` to /etc/apparmor.d/apptainer, and run `systemctl reload apparmor`",
            prefix.join("libexec/apptainer/bin/starter").display()
        );
    }
    String::from(
        "Apptainer needs user and mount namespaces; if the worker runs in a container or a restricted systemd unit, allow them there",
    )
}
