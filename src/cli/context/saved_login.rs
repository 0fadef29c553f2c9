//! Keeps the addresses that `drigs login` saved up to date as controllers are added and removed.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use crate::Failure;
use drigs_client::api::Api as _;
use drigs_client::durable;
use drigs_client::rpc::{
    auth::invalid_token, client::Client, discovery, join::is_local, known_cluster::KnownCluster,
};
use drigs_client::telemetry::print_stderr;
use drigs_core::model::Sort as _;

const CONTROLLERS_KEY: &str = "controllers:";
// These two are YAML comments, because older versions reject unknown keys.
const URL_KEY: &str = "# url:";
const MEMBERS_KEY: &str = "# raft_members:";

/// Age of the file at which its addresses are checked even though no controller was added.
const MAX_AGE: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a member whose URL is known. Missing it only moves the member to the end of the list.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The config file from which a client got its addresses and credentials.
#[derive(Clone)]
pub struct SavedLogin {
    pub path: PathBuf,
    pub token: String,
    pub uses_tls: bool,
}

/// The addresses in a config file, in the order in which clients try them.
#[derive(Clone, Default, PartialEq)]
pub struct Addresses {
    pub controllers: Vec<String>,
    /// The URLs of the HTTP API.
    pub urls: Vec<String>,
    /// The gRPC address and the URL of each Raft member and spare at the last refresh. Other addresses, such as tunnels, are never dropped.
    pub members: BTreeMap<String, Option<String>>,
}

impl SavedLogin {
    pub fn urls(&self) -> Vec<String> {
        self.read().map(|(_, saved)| saved.urls).unwrap_or_default()
    }

    /// Returns the newest cluster that the login has seen of the lab with this CA file, if `drigs login` has saved that file.
    pub fn known_cluster(&self, ca: &Path) -> Result<Option<KnownCluster>, Failure> {
        let name = ca
            .file_name()
            .filter(|it| it.as_encoded_bytes().starts_with(b"ca-") && self.read().is_some());
        let Some(name) = name else { return Ok(None) };
        let file = self.path.with_file_name(name).with_extension("cluster");
        KnownCluster::load(file.clone()).map(Some).map_err(|error| {
            Failure::usage(format!("cannot read {}: {error}; delete that file", file.display()))
        })
    }

    /// Ends a command that used this login: [follows](Self::follow) the controllers, and says what to do about a refused token.
    pub async fn finish(
        &self,
        client: &Client,
        mut result: Result<(), Failure>,
        has_called: bool,
    ) -> Result<(), Failure> {
        self.follow(client, result.is_ok() && has_called).await;
        if let Err(failure) = &mut result {
            failure.message = self.explain(&failure.message);
        }
        result
    }

    /// Replaces the advice for a refused token in an error message with that for a login.
    pub fn explain(&self, message: &str) -> String {
        let advice = format!(
            "the cluster no longer accepts your login in {}; ask an admin for a new `drigs login` line",
            self.path.display()
        );
        message.replace(&invalid_token().message, &advice)
    }

    /// Refreshes the file if `client` has learned of a new controller, or if the file is old and the cluster `is_reachable`.
    pub async fn follow(&self, client: &Client, is_reachable: bool) {
        let (Some((text, saved)), Ok(file)) = (self.read(), fs::metadata(&self.path)) else {
            return;
        };
        // Under sudo, a new file would belong to root.
        if file.uid() != rustix::process::geteuid().as_raw() || file.permissions().readonly() {
            return;
        }
        let is_new =
            |it: &String| !saved.controllers.contains(it) && !saved.members.contains_key(it);
        let age = file.modified().ok().and_then(|at| at.elapsed().ok());
        let is_due = is_reachable && age.is_some_and(|age| age > MAX_AGE);
        if (is_due || client.dialer().addresses().iter().any(is_new))
            && let Err(error) = self.refresh(client, &text, &saved).await
            && error.kind() != io::ErrorKind::ReadOnlyFilesystem
        {
            let path = self.path.display();
            print_stderr(format_args!(
                "drigs: warning: cannot save the controllers' addresses in {path}: {error}"
            ));
        }
    }

    async fn refresh(&self, client: &Client, text: &str, saved: &Addresses) -> io::Result<()> {
        File::open(&self.path)?.set_modified(SystemTime::now())?;
        let mut latest = saved.clone();
        latest.refresh(client, self.uses_tls).await;
        if latest == *saved {
            return Ok(());
        }
        let lines = latest.lines();
        let kept = text.split_inclusive('\n').filter(|line| !is_generated(line));
        let new: String = kept
            .map(|it| if it.starts_with(CONTROLLERS_KEY) { lines.as_str() } else { it })
            .collect();
        write_private(&self.path, &new, Some(text)).map(drop)
    }

    /// Returns the file's text and addresses, unless it was written by hand or now holds another login.
    fn read(&self) -> Option<(String, Addresses)> {
        // Opening a named pipe a second time would block.
        let text = self.path.is_file().then(|| fs::read_to_string(&self.path))?.ok()?;
        if !text.lines().any(is_generated) || value::<String>(&text, "token:")? != self.token {
            return None;
        }
        let list = |key| -> Option<Vec<String>> {
            Some(
                value::<String>(&text, key)?
                    .split_terminator(',')
                    .map(|it| it.trim().to_owned())
                    .collect(),
            )
        };
        let has_urls = text.lines().any(|line| line.starts_with(URL_KEY));
        let saved = Addresses {
            controllers: list(CONTROLLERS_KEY)?,
            urls: if has_urls { list(URL_KEY)? } else { Vec::new() },
            members: value(&text, MEMBERS_KEY).unwrap_or_default(),
        };
        Some((text, saved))
    }
}

impl Addresses {
    /// Returns the addresses as lines of the config file.
    pub fn lines(&self) -> String {
        let mut text = format!("{CONTROLLERS_KEY} {}\n", json!(self.controllers.join(",")));
        if !self.urls.is_empty() {
            text += &format!("{URL_KEY} {}\n", json!(self.urls.join(",")));
        }
        text + &format!("{MEMBERS_KEY} {}\n", json!(self.members))
    }

    /// Adds new members and spares, drops former ones, and moves those that do not answer to the end.
    pub async fn refresh(&mut self, client: &Client, uses_tls: bool) {
        // Only the leader's list counts, because a removed or partitioned controller has an old one.
        let cluster = timeout(TIMEOUT, client.cluster()).await.ok().and_then(Result::ok);
        let (mut unverified, mut spares) = (Vec::new(), Vec::new());
        if let Some(cluster) = cluster.filter(|it| it.leader == Some(it.answered_by)) {
            spares = cluster.spares;
            let members = cluster.members.into_iter().map(|it| it.address);
            unverified = self.set_members(members.chain(spares.clone()).collect());
        }
        // Without TLS, a probe would give the token to whoever has such an address on the client's network.
        unverified.retain(|it| uses_tls && !spares.contains(it));
        // A spare does not answer until it replaces a controller.
        let (last, first) = self.controllers.drain(..).partition(|it| spares.contains(it));
        self.controllers = first;
        self.probe(client, unverified, if uses_tls { "https" } else { "http" }).await;
        self.controllers.extend::<Vec<String>>(last);
    }

    /// Records the members. If the login uses none of their own addresses, as behind a tunnel, the client may be on another
    /// network. The new members are then returned instead of added.
    fn set_members(&mut self, members: Vec<String>) -> Vec<String> {
        let is_member = |it: &&String| members.contains(it) || self.members.contains_key(*it);
        let direct: Vec<&String> = self.controllers.iter().filter(is_member).collect();
        let (is_direct, is_same_host) = (!direct.is_empty(), direct.iter().any(|it| is_local(it)));
        let mut former = std::mem::take(&mut self.members);
        let mut unverified = Vec::new();
        for member in members {
            let known = former.remove(&member);
            let is_missing =
                !self.controllers.contains(&member) && (is_same_host || !is_local(&member));
            if is_missing && is_direct {
                self.controllers.push(member.clone());
            } else if is_missing && known.is_none() {
                unverified.push(member.clone());
            }
            self.members.insert(member, known.flatten());
        }
        if self.controllers.iter().any(|it| !former.contains_key(it)) {
            self.controllers.retain(|it| !former.contains_key(it));
            self.urls.retain(|url| !former.values().flatten().any(|it| it == url));
        }
        unverified
    }

    /// Asks each controller for its URL. Adds those of the `unverified` addresses that answer.
    async fn probe(&mut self, client: &Client, unverified: Vec<String>, scheme: &str) {
        let (dialer, all) = (client.dialer(), [self.controllers.clone(), unverified].concat());
        let probes = all.iter().map(|address| {
            let limit = if self.url_of(address).is_some() { RECHECK_TIMEOUT } else { TIMEOUT };
            timeout(limit, discovery::http_address(&dialer, address))
        });
        let answers = join_all(probes).await;
        for (address, answer) in all.iter().zip(answers) {
            let known = self.url_of(address);
            let Ok(Ok(http)) = answer else {
                self.controllers.order_by_key(|it| it == address);
                self.urls.order_by_key(|it| Some(it) == known.as_ref());
                continue;
            };
            if !self.controllers.contains(address) {
                self.controllers.push(address.clone());
            }
            let Some(url) = http.map(|http| format!("{scheme}://{http}")) else { continue };
            if !self.urls.contains(&url) {
                self.urls.retain(|it| Some(it) != known.as_ref());
                self.urls.push(url.clone());
            }
            self.members.entry(address.clone()).and_modify(|it| *it = Some(url));
        }
    }

    fn url_of(&self, member: &str) -> Option<String> {
        self.members.get(member)?.clone()
    }
}

/// Whether a line of the config file is a comment that [`Addresses::lines`] wrote.
pub fn is_generated(line: &str) -> bool {
    line.starts_with(URL_KEY) || line.starts_with(MEMBERS_KEY)
}

/// Atomically replaces a file, or the target of a symbolic link, with one of mode 600. Leaves a file that no longer has the
/// `expected` text. Returns the file's absolute path.
pub fn write_private(path: &Path, text: &str, expected: Option<&str>) -> io::Result<PathBuf> {
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let is_replaceable = !path.exists() || path.is_file();
    let dir = path.parent().filter(|_| is_replaceable);
    let dir = dir.ok_or_else(|| io::Error::other("not a regular file"))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    if expected.is_none_or(|old| fs::read_to_string(&path).is_ok_and(|now| now == old)) {
        durable::replace(&path, text.as_bytes(), 0o600)?;
    }
    Ok(path)
}

/// Returns the JSON value on the line that starts with `key`.
fn value<T: DeserializeOwned>(text: &str, key: &str) -> Option<T> {
    serde_json::from_str(text.lines().find_map(|line| line.strip_prefix(key))?).ok()
}
