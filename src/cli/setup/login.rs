//! `drigs login`: checks a join string (the cluster's addresses and an access token) against the cluster, and saves it as the
//! client configuration.

use std::{
    fmt::{self, Write as _},
    fs,
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use clap::Args;
use futures::future::join_all;
use serde_json::json;

use crate::{
    Failure,
    context::connect::{Config, GlobalArgs, config_path, usage_error},
    data::secret_input,
};
use drigs_client::api::{Api as _, Consistency};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
    discovery,
    join::{self, Audience, JoinString},
    proxy::Proxy,
    tls::Tls,
};
use drigs_client::telemetry::sanitize::sanitize;
use drigs_core::model::text;

#[derive(Args, Clone)]
pub struct LoginArgs {
    /// Join string from `drigs token create`. Omit it to read it from standard input, which keeps it out of the shell's history
    #[arg(env = "DRIGS_LOGIN", hide_env_values = true, value_name = "STRING")]
    string: Option<String>,
}

/// Prefix of the config file line that lists the HTTP API's URLs for the Python client. The line is a YAML comment, because older
/// versions of `drigs` reject unknown keys.
const URL_KEY: &str = "# url";

pub fn run(args: &LoginArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let join = read_join_string(args)?;
    let path = config_path()
        .ok_or_else(|| Failure::usage("cannot locate the config file: set HOME or DRIGS_CONFIG"))?;
    let previous = Config::read(&path, false)?;
    let proxy = global.proxy.clone().or(previous.proxy).filter(|url| !url.is_empty());
    let tls = join.tls().map_err(usage_error)?;
    if let (Some(tls), Some(file)) = (&tls, global.tls_ca.as_deref().filter(|it| it.is_file())) {
        tls.preload_pinned(file).map_err(usage_error)?;
    }
    let tunnel = Proxy::parse(proxy.as_deref().unwrap_or_default()).map_err(usage_error)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let urls = runtime.block_on(verify(&join, Connector::new(tls.clone(), tunnel), global))?;

    let ca = tls.map(|tls| save_ca(&tls, &path)).transpose()?;
    let settings = [
        ("controllers", Some(join.controllers.join(","))),
        ("token", Some(join.token)),
        ("tls_ca", ca.map(|file| file.display().to_string())),
        ("proxy", proxy),
        ("user", previous.user),
        ("output", previous.output),
        (URL_KEY, (!urls.is_empty()).then(|| urls.join(","))),
    ];
    let mut text = comments(&path);
    for (key, value) in settings.iter().filter(|(_, value)| value.is_some()) {
        let _ = writeln!(text, "{key}: {}", json!(value));
    }
    write_private(&path, &text).map_err(|error| Failure::cannot_write(&path, error))?;
    report(&join.controllers, &urls, &path);
    Ok(())
}

fn read_join_string(args: &LoginArgs) -> Result<JoinString, Failure> {
    let text = match args.string.as_deref() {
        None | Some("" | "-") => {
            text::decode(&secret_input::read("Join string", join::MAX_LEN)?)
                .map_err(|error| Failure::usage(format!("standard input {error}")))?
        }
        Some(text) => text.to_owned(),
    };
    JoinString::parse(&text, Audience::User).map_err(usage_error)
}

/// Checks that the cluster accepts the token, and returns the URLs of the controllers' HTTP API.
async fn verify(
    join: &JoinString,
    connector: Connector,
    global: &GlobalArgs,
) -> Result<Vec<String>, Failure> {
    let config = ClientConfig {
        controllers: join.controllers.clone(),
        token: Some(join.token.clone()),
        deadline: global.deadline(),
    };
    let client = Client::over(connector, config)?;
    if let Err(error) = client.rules(Consistency::Stale).await {
        let mut failure = Failure::from(error.clone());
        if error == drigs_client::rpc::auth::invalid_token() {
            "the cluster does not accept the token in this join string: ask an admin for another"
                .clone_into(&mut failure.message);
        } else if let Some(warning) = join.loopback_warning().filter(|_| failure.is_unreachable()) {
            let _ = write!(failure.message, "; {warning}");
        }
        return Err(failure);
    }
    if !join.urls.is_empty() {
        return Ok(join.urls.clone());
    }
    let (dialer, scheme) = (client.dialer(), if join.ca.is_empty() { "http" } else { "https" });
    let lookups = join.controllers.iter().map(|address| discovery::http_address(&dialer, address));
    let found = join_all(lookups).await.into_iter().flatten();
    Ok(found.map(|address| format!("{scheme}://{address}")).collect())
}

/// Saves the cluster's CA certificate next to the config file, and returns its path. The file name is derived from the content, so
/// that another cluster's certificate is never overwritten.
fn save_ca(tls: &Tls, config: &Path) -> Result<PathBuf, Failure> {
    let pem = tls.ca_pem().map_err(usage_error)?;
    let hash = blake3::hash(pem.as_bytes()).to_hex();
    let path = config.with_file_name(format!("ca-{}.pem", &hash[..16]));
    write_private(&path, &pem).map_err(|error| Failure::cannot_write(&path, error))
}

/// Returns the comment lines that the user wrote in the config file.
fn comments(config: &Path) -> String {
    let text =
        fs::read(config).ok().and_then(|bytes| text::decode(&bytes).ok()).unwrap_or_default();
    let generated = format!("{URL_KEY}:");
    let is_comment = |line: &&str| line.starts_with('#') && !line.starts_with(&generated);
    text.split(['\n', '\r']).map(str::trim).filter(is_comment).flat_map(|it| [it, "\n"]).collect()
}

/// Atomically replaces a file, or the target of a symbolic link, with one of mode 600. Returns the file's absolute path.
fn write_private(path: &Path, text: &str) -> io::Result<PathBuf> {
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let is_replaceable = !path.exists() || path.is_file();
    let dir = path.parent().filter(|_| is_replaceable);
    let dir = dir.ok_or_else(|| io::Error::other("not a regular file"))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(path)
}

fn report(controllers: &[String], urls: &[String], config: &Path) {
    let mut lines =
        vec![format!("logged in to {}; saved {}", controllers.join(", "), config.display())];
    lines.push(match urls.first() {
        Some(url) => format!("dashboard and HTTP API: {url}"),
        None => {
            String::from("the HTTP API's address is unknown; the Python client needs DRIGS_URL")
        }
    });
    for name in ["DRIGS_CONTROLLERS", "DRIGS_TOKEN", "DRIGS_TOKEN_FILE", "DRIGS_TLS_CA"] {
        if std::env::var_os(name).is_some_and(|value| !value.is_empty()) {
            lines.push(format!("warning: {name} overrides the saved configuration; unset it"));
        }
    }
    let _ = writeln!(io::stderr(), "{}", sanitize(&lines.join("\n")));
}

impl fmt::Debug for LoginArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginArgs").finish_non_exhaustive()
    }
}
