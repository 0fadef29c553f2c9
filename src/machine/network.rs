//! The machine's proxies and certificates. Setup stores their variables, because services start without those of a shell.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use crate::{
    is_root,
    layout::{Layout, Readers, load, load_if_present, save, write},
    note,
    records::{Env, Settings},
};
use drigs_worker::system::env::is_proxy;
use drigs_worker::system::network::{has_password, is_certificate, is_proxy_url};

/// `sudo` drops the variables of the caller's shell, and not every system then reads this file.
const SYSTEM_FILE: &str = "/etc/environment";

/// Stores the variables of this command and of the system. Earlier ones that are not set now stay. `given` are the command's
/// `--worker-env`, in which an empty value removes a variable for good.
pub fn store(
    layout: &Layout,
    given: &[(String, String)],
    settings: &Settings,
) -> anyhow::Result<()> {
    let own = std::env::vars_os()
        .filter_map(|(name, it)| name.into_string().ok().zip(it.into_string().ok()));
    let mut found = parse(&fs::read_to_string(SYSTEM_FILE).unwrap_or_default());
    replace(
        &mut found,
        own.filter(|(name, value)| is_network(name) && !value.is_empty()).collect(),
    );
    let old: Env = load_if_present(&layout.network())?.unwrap_or_default();
    let mut stored = old.clone();
    let removed = given.iter().filter(|(name, value)| is_network(name) && value.is_empty());
    replace(&mut stored, removed.cloned().collect());
    found.retain(|name, value| {
        let is_removed = stored.iter().any(|(other, it)| it.is_empty() && other.eq_ignore_ascii_case(name));
        if is_removed || has(&settings.worker_env, name) {
            return false;
        }
        let cause = obstacle(name, value);
        cause.inspect(|cause| note(format!("warning: jobs do not get {name}, because {cause}; to give it to them anyway, pass --worker-env {name}=VALUE"))).is_none()
    });
    let new = Vec::from_iter(
        found.iter().filter(|(name, it)| old.get(*name) != Some(it)).map(|it| it.0.clone()),
    );
    if !new.is_empty() {
        note(format!(
            "jobs and their installers get {} from this machine; `--worker-env NAME=` removes one",
            new.join(", ")
        ));
    }
    replace(&mut stored, found);
    if stored != old {
        save(&layout.network(), &stored, Readers::Owner)?;
    }
    Ok(())
}

/// Returns the stored variables, and in their place those of `--worker-env`.
pub fn variables(layout: &Layout, settings: &Settings) -> Env {
    // Most machines have no file, and `store` reports a damaged one.
    let mut env: Env = load(&layout.network()).unwrap_or_default();
    env.retain(|_, value| !value.is_empty());
    replace(&mut env, settings.worker_env.clone());
    env.retain(|name, _| is_network(name));
    env
}

/// Whether jobs have a proxy that the cluster's machines must bypass. With `DRIGS_PROXY`, only a proxy reaches them.
pub fn needs_hosts(layout: &Layout, settings: &Settings) -> bool {
    !settings.worker_env.contains_key("DRIGS_PROXY")
        && variables(layout, settings).keys().any(|it| is_proxy_url(it))
}

/// Stores the leader's list of the cluster's machines, which the worker reads for each job.
pub fn store_hosts(layout: &Layout, hosts: &[String]) -> anyhow::Result<()> {
    let text = hosts.join("\n");
    if fs::read_to_string(layout.hosts()).unwrap_or_default() == text {
        return Ok(());
    }
    write(&layout.hosts(), text, Readers::Owner)
}

fn is_network(name: &str) -> bool {
    is_proxy(name) || is_certificate(name)
}

fn has(env: &Env, name: &str) -> bool {
    env.keys().any(|it| it.eq_ignore_ascii_case(name))
}

/// A proxy's variable replaces both of its spellings, because programs differ in which they prefer.
fn replace(env: &mut Env, new: Env) {
    env.retain(|name, _| !has(&new, name));
    env.extend(new);
}

/// Returns why a variable is not stored unasked.
fn obstacle(name: &str, value: &str) -> Option<&'static str> {
    if has_password(name, value) {
        return Some("it has a password, which every job could read");
    }
    let is_usable = |path: &Path| {
        path.is_absolute()
            && path.canonicalize().is_ok_and(|real| !is_root() || is_public(&real, path))
    };
    (is_certificate(name) && !value.split(':').map(Path::new).all(is_usable))
        .then_some("it is no absolute path that every job can read")
}

/// Whether all accounts can read `real` through its name `path`.
fn is_public(real: &Path, path: &Path) -> bool {
    let allows = |path: &Path, bit: u32| path.metadata().is_ok_and(|it| it.mode() & bit != 0);
    allows(real, 0o004)
        && [real, path].iter().flat_map(|it| it.ancestors().skip(1)).all(|it| allows(it, 0o001))
}

/// Reads the format of pam_env(8).
fn parse(text: &str) -> Env {
    let variable = |line: &str| {
        let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
        let value = value.split(" #").next()?.trim().trim_matches(['"', '\'']);
        (is_network(name) && !value.is_empty()).then(|| (name.to_owned(), value.to_owned()))
    };
    text.lines().filter_map(variable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_variables_are_read_from_the_system() {
        let text = "PATH=/bin\n#http_proxy=old\nexport https_proxy=\"http://p:1\" # site\n NO_PROXY='a,b'\nftp_proxy=\nPIP_CERT=/ca";
        let expected = [("https_proxy", "http://p:1"), ("NO_PROXY", "a,b"), ("PIP_CERT", "/ca")];
        assert_eq!(parse(text), Env::from(expected.map(|(name, it)| (name.into(), it.into()))));
    }
}
