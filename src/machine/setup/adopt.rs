//! Takes over a controller and a worker that an admin configured in environment files.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use tokio::process::Command;

use super::{files, options};
use crate::{
    agent::controller,
    args::{MachineArgs, variable},
    cluster::Cluster,
    is_root,
    launch::RESERVED,
    layout::Layout,
    note,
    process::output,
    records::{Controller, Endpoint, Env, Settings, State},
    services::Services,
};
use drigs_client::api::Api as _;
use drigs_client::rpc::{
    authority::{self, Issued},
    derived_ca, encryption, secret,
    tls::Tls,
};
use drigs_core::model::{Collect as _, text};
use drigs_worker::agent::connection::identity::Identity;

pub struct Installation {
    dir: PathBuf,
    pub cluster_id: Option<String>,
    /// The controller's id and variables.
    controller: Option<(u64, Env)>,
    worker: Option<Env>,
}

impl Installation {
    /// Reads the installation that `--adopt` names. A daemon counts only if it has data.
    pub fn read(layout: &Layout, args: &MachineArgs) -> anyhow::Result<Option<Installation>> {
        let Some(dir) = args.adopt.clone() else { return Ok(None) };
        let controller =
            read_daemon(&dir.join("controller.env"), &layout.controller(), "node.json")?;
        let worker = read_daemon(&dir.join("worker.env"), &layout.worker(), "worker.json")?;
        let node = controller.as_ref().map(|_| controller::node(layout)).transpose()?;
        let cluster_id = match &node {
            Some(node) => node.cluster_id.clone(),
            None => {
                Identity::read(&layout.worker())
                    .with_context(|| {
                        format!(
                            "no daemon that {} configures has run here; check its DRIGS_DATA_DIR, or omit --adopt",
                            dir.display()
                        )
                    })?
                    .cluster_id
            }
        };
        ensure!(
            !needs_new_owner(layout) || crate::jobs::running_jobs(layout) == 0,
            "the worker will run as root, so its jobs must finish first; run `drigs worker drain --wait NAME`"
        );
        let controller = node.map(|it| it.node_id).zip(controller);
        Ok(Some(Installation { dir, cluster_id, controller, worker }))
    }

    /// Returns the settings of a new machine, with the name and variables of any old installation.
    pub fn settings(
        old: Option<&Installation>,
        layout: &Layout,
        args: &MachineArgs,
    ) -> anyhow::Result<Settings> {
        let worker = old.and_then(|it| it.worker.clone()).unwrap_or_default();
        let controller = old.and_then(|it| it.controller.clone()).unwrap_or_default().1;
        let mut settings = options::new(layout, args, worker.get("DRIGS_NAME").cloned())?;
        let is_kept = |(name, _): &(String, String)| !RESERVED.contains(&name.as_str());
        settings.worker_env.extend(worker.into_iter().filter(is_kept));
        settings.controller_env.extend(controller.into_iter().filter(is_kept));
        options::change(settings, args)
    }

    pub fn has_controller(&self) -> bool {
        self.controller.is_some()
    }

    /// Returns the cluster secret and the CA.
    pub fn credentials(
        &self,
        layout: &Layout,
        ca_key: Option<&Path>,
    ) -> anyhow::Result<(String, Issued)> {
        let (_, env) = self
            .controller
            .as_ref()
            .context("this machine has no controller; run `drigs init --adopt` on one that has")?;
        let secret = match env.get("DRIGS_TOKEN_FILE") {
            Some(file) => secret::read_file(Path::new(file))?,
            None => env.get("DRIGS_TOKEN").cloned().context(
                "the cluster has no secret; give all controllers one in DRIGS_TOKEN_FILE first",
            )?,
        };
        let Some(ca) = env.get("DRIGS_TLS_CA") else {
            ensure!(
                !encryption::is_plain(&layout.controller()),
                "the cluster does not use TLS; first stop all its daemons, and start them with DRIGS_TLS=on"
            );
            let ca = derived_ca::derive(&secret)?;
            return Ok((secret, ca));
        };
        let path = ca_key
            .context("add --ca-key with the file ca.key from `drigs cluster certificates`")?;
        let (tls, key) = (Tls::for_client(ca.into())?, read_text(path)?);
        ensure!(
            authority::is_key_of(&key, &tls.ca_certificates()?),
            "{} is not the key with which `drigs cluster certificates` made {ca}",
            path.display()
        );
        Ok((secret, Issued { certificate: tls.ca_pem()?, key }))
    }

    /// Stops the old daemons, and gives their data to the new accounts.
    pub async fn take_over(
        self,
        layout: &Layout,
        settings: &mut Settings,
        state: &mut State,
    ) -> anyhow::Result<()> {
        if let Some((id, env)) = &self.controller {
            locate(layout, *id, env, settings, state).await?;
        }
        Services::new(layout, settings.foreground)?.stop_all().await?;
        if let Some(endpoint) = settings.endpoint.as_ref().filter(|_| self.has_controller()) {
            options::check_ports(endpoint).context("stop this machine's controller and worker")?;
            files::hand_to_controller(&layout.controller()).await?;
        }
        if needs_new_owner(layout) {
            output(Command::new("chown").args(["-R", "0:0"]).arg(layout.worker().join(".")))
                .await?;
        }
        note(format!(
            "DRIGS no longer reads {}; delete the old secret, keys and ca.key once all machines are adopted",
            self.dir.display()
        ));
        Ok(())
    }
}

/// Finds the address under which the cluster knows this machine's controller.
async fn locate(
    layout: &Layout,
    id: u64,
    env: &Env,
    settings: &mut Settings,
    state: &mut State,
) -> anyhow::Result<()> {
    let listen = |name: &str, default: &str| {
        let text = env.get(name).map_or(default, String::as_str);
        text.parse::<SocketAddr>().with_context(|| format!("{name}={text}"))
    };
    let (own, http) =
        (listen("DRIGS_LISTEN", "127.0.0.1:7070")?, listen("DRIGS_HTTP", "127.0.0.1:8000")?);
    let peers = env.get("DRIGS_PEERS").into_iter().flat_map(|list| list.split(','));
    let peers = peers.filter_map(|it| Some(it.split_once('=')?.1.trim().to_owned()));
    let known: Vec<String> = peers.chain(state.members.clone()).chain([own.to_string()]).collect();
    let (port, http_port) = (own.port(), http.port());
    let mut endpoint = Endpoint { host: String::new(), port, http_port, gateway_port: None };
    settings.endpoint = Some(endpoint.clone());
    let view = Cluster::new(layout, settings, &known)?.api.cluster().await;
    let view = view.context("the cluster must be running to be adopted")?;
    let peers = view.members.into_iter().map(|it| (it.id, it.address)).into_map();
    let address = peers.get(&id).with_context(|| {
        format!("controller {id} is no member; move {} away", layout.controller().display())
    })?;
    let host = address.strip_suffix(&format!(":{port}")).with_context(|| {
        format!("the cluster reaches this controller at {address}, but it listens on port {port}; a managed machine needs the same port for both")
    })?;
    host.trim_matches(['[', ']']).clone_into(&mut endpoint.host);
    settings.endpoint = Some(endpoint);
    state.members = peers.values().cloned().collect();
    state.worker_join.clone_from(&state.members);
    state.controller = Some(Controller { id, peers });
    Ok(())
}

fn needs_new_owner(layout: &Layout) -> bool {
    is_root() && layout.worker().metadata().is_ok_and(|it| it.uid() != 0)
}

/// Returns a daemon's variables if its data directory has the file `identity`. That directory must be `expected`.
fn read_daemon(file: &Path, expected: &Path, identity: &str) -> anyhow::Result<Option<Env>> {
    let (name, has_data) = (file.display(), expected.join(identity).exists());
    if !file.exists() {
        // An earlier attempt may have created the worker's identity.
        let is_unused = Identity::read(expected).is_ok_and(|it| it.cluster_id.is_none());
        ensure!(!has_data || is_unused, "{name} is missing; put the daemon's variables there");
        return Ok(None);
    }
    let env = parse(&read_text(file)?).with_context(|| name.to_string())?;
    let dir = env.get("DRIGS_DATA_DIR").map(Path::new).filter(|it| it.is_absolute());
    let dir = dir.with_context(|| format!("{name} must set DRIGS_DATA_DIR to an absolute path"))?;
    ensure!(
        dir.canonicalize().ok() == expected.canonicalize().ok(),
        "{name} has its data in {}; pass its parent as --dir, or make {} a link to it",
        dir.display(),
        expected.display()
    );
    Ok(has_data.then_some(env))
}

fn read_text(path: &Path) -> anyhow::Result<String> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    text::decode(&bytes).map_err(|error| anyhow!("{} {error}", path.display()))
}

/// Parses systemd's `EnvironmentFile=` format, and refuses its escapes and values of several lines.
fn parse(text: &str) -> anyhow::Result<Env> {
    let text = text.replace("\r\n", "\n");
    let lines = (1..).zip(text.split(['\n', '\r']).map(str::trim));
    let assignment = |line: &str| {
        let (name, value) = line.split_once('=')?;
        let value = value.trim();
        let unquoted = ['"', '\''].iter().find_map(|it| value.strip_prefix(*it)?.strip_suffix(*it));
        let value = Some(unquoted.unwrap_or(value)).filter(|it| !it.contains(['"', '\'', '\\']))?;
        variable(&format!("{}={value}", name.trim())).ok()
    };
    let read = |(number, line): (u32, &str)| {
        assignment(line).with_context(|| {
            format!("line {number} is not a plain NAME=VALUE; pass it with --worker-env or --controller-env instead")
        })
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';'])).map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_files_are_read_exactly_or_refused() {
        let env =
            parse("# a\r\n; b\n\nA=1=x:7,2=y:7\r\n B = 'two words' \nC=\"#\"\nC=$D #\n").unwrap();
        assert_eq!(format!("{env:?}"), r#"{"A": "1=x:7,2=y:7", "B": "two words", "C": "$D #"}"#);
        for line in ["export A=1", "A", "A=1\\", "A=\"1", "A='1' '2'"] {
            assert!(parse(&format!("\n{line}")).unwrap_err().to_string().starts_with("line 2 "));
        }
    }
}
