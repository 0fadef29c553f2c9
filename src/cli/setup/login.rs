//! `drigs login`: checks a join string (the cluster's addresses and an access token) against the cluster, and saves it as the
//! client configuration.

use std::{
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;

use crate::{
    Failure,
    context::connect::{Config, GlobalArgs, config_path, usage_error},
    context::saved_login::{Addresses, is_generated, write_private},
    data::secret_input,
};
use drigs_client::api::{Api as _, Consistency};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
    encryption::Caller,
    join::{self, Audience, JoinString},
    proxy::Proxy,
    tls::Tls,
};
use drigs_client::telemetry::sanitize::sanitize;
use drigs_core::model::text;

#[derive(Args, Clone, derive_more::Debug)]
#[debug("LoginArgs {{ .. }}")]
pub struct LoginArgs {
    /// Join string from `drigs user create` or `drigs token create`. Omit it to read it from standard input, which keeps it out of the shell's history
    #[arg(env = "DRIGS_LOGIN", hide_env_values = true, value_name = "STRING")]
    string: Option<String>,
}

pub fn run(args: &LoginArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let join = read_join_string(args)?;
    let path = config_path()
        .ok_or_else(|| Failure::usage("cannot locate the config file: set HOME or DRIGS_CONFIG"))?;
    let previous = Config::read(&path, false)?;
    let proxy = global.proxy.clone().or(previous.proxy).filter(|url| !url.is_empty());
    let tls = Caller { setting: global.tls, ..Caller::of(&join) }.tls().map_err(usage_error)?;
    let is_plain = tls.is_none();
    let tunnel = Proxy::parse(proxy.as_deref().unwrap_or_default()).map_err(usage_error)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let connector = Connector::new(tls, tunnel);
    let addresses = runtime.block_on(verify(&join, &connector, global))?;

    let ca = connector.tls().map(|tls| save_ca(tls, &path)).transpose()?;
    let settings = [
        ("token", Some(join.token)),
        ("tls_ca", ca.map(|file| file.display().to_string())),
        ("proxy", proxy),
        ("user", previous.user),
        ("output", previous.output),
    ];
    let mut text = comments(&path) + &addresses.lines();
    for (key, value) in settings.iter().filter(|(_, value)| value.is_some()) {
        let _ = writeln!(text, "{key}: {}", json!(value));
    }
    if is_plain {
        text.push_str("tls: false\n");
    }
    write_private(&path, &text, None).map_err(|error| Failure::cannot_write(&path, error))?;
    report(&addresses.controllers, &addresses.urls, &path);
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
    JoinString::parse(&text, Audience::User).map_err(|error| {
        Failure::usage(format!(
            "{error:#}. An admin's `drigs user create NAME` prints a new login line"
        ))
    })
}

/// Checks that the cluster accepts the token, and returns the addresses to save.
async fn verify(
    join: &JoinString,
    connector: &Connector,
    global: &GlobalArgs,
) -> Result<Addresses, Failure> {
    let config = ClientConfig {
        controllers: join.controllers.clone(),
        token: Some(join.token.clone()),
        deadline: global.deadline(),
    };
    let client = Client::over(connector.clone(), config)?;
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
    let (controllers, urls) = (join.controllers.clone(), join.urls.clone());
    let mut addresses = Addresses { controllers, urls, ..Addresses::default() };
    addresses.refresh(&client, connector.tls().is_some()).await;
    Ok(addresses)
}

/// Saves the cluster's CA certificate next to the config file, and returns its path. The file name is derived from the content, so
/// that another cluster's certificate is never overwritten.
fn save_ca(tls: &Tls, config: &Path) -> Result<PathBuf, Failure> {
    let pem = tls.ca_pem().map_err(usage_error)?;
    let hash = blake3::hash(pem.as_bytes()).to_hex();
    let path = config.with_file_name(format!("ca-{}.pem", &hash[..16]));
    write_private(&path, &pem, None).map_err(|error| Failure::cannot_write(&path, error))
}

/// Returns the comment lines that the user wrote in the config file.
fn comments(config: &Path) -> String {
    let text =
        fs::read(config).ok().and_then(|bytes| text::decode(&bytes).ok()).unwrap_or_default();
    let is_comment = |line: &&str| line.starts_with('#') && !is_generated(line);
    text.split(['\n', '\r']).map(str::trim).filter(is_comment).flat_map(|it| [it, "\n"]).collect()
}

fn report(controllers: &[String], urls: &[String], config: &Path) {
    let mut lines =
        vec![format!("logged in to {}; saved {}", controllers.join(", "), config.display())];
    lines.push(match urls.first() {
        Some(url) => format!(
            "dashboard and HTTP API: {url}\n`drigs dashboard` opens the dashboard signed in"
        ),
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
