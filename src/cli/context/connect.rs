//! Connection and output settings. Precedence: flags, environment variables, config file, defaults.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, FromArgMatches as _, builder::BoolishValueParser};
use serde::Deserialize;

use crate::{Failure, Format, context::saved_login::SavedLogin};
use drigs_client::api::Consistency;
use drigs_client::rpc::{
    account::current_user,
    client::{Client, ClientConfig},
    connector::Connector,
    encryption::Caller,
    join::JoinString,
    proxy::Proxy,
    secret::{self, Secret},
};
use drigs_client::spec::parse_error;
use drigs_core::model::text::{decode, normalize};
use drigs_core::model::{Millis, UserName};

#[derive(Args, Debug)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Controller addresses, comma-separated [default: 127.0.0.1:7070]
    #[arg(short = 'H', long, global = true, env = "DRIGS_CONTROLLERS", value_name = "LIST")]
    controllers: Option<String>,
    #[command(flatten)]
    secret: Secret<true>,
    /// Whether to encrypt connections: on or off [default: on beyond loopback, with a secret or token]
    #[arg(long, global = true, env = "DRIGS_TLS", value_name = "BOOL", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) tls: Option<bool>,
    /// CA certificate for verifying the controllers [default: the CA of the token or secret]
    #[arg(long, global = true, env = "DRIGS_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// HTTP proxy for connections to the controllers, such as `http://USER:PASSWORD@HOST:3128`
    #[arg(long, global = true, env = "DRIGS_PROXY", hide_env_values = true, value_name = "URL")]
    pub(crate) proxy: Option<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub(crate) output: Option<Format>,
    /// Omit column headers
    #[arg(long, global = true, alias = "no-headers")]
    pub(crate) no_header: bool,
    /// Accept answers that may be out of date; works even while the cluster has no leader
    #[arg(long, global = true)]
    stale: bool,
    /// Timeout for each request, including retries [default: 10s]
    #[arg(long, global = true, value_name = "TIME", value_parser = drigs_client::spec::nonzero_seconds, visible_alias = "request-timeout")]
    deadline: Option<Millis>,
}

/// The client's config file: `$DRIGS_CONFIG`, or `drigs/config.yaml` in the XDG config directory.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    controllers: Option<Controllers>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    tls: Option<bool>,
    tls_ca: Option<PathBuf>,
    pub(crate) proxy: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) output: Option<String>,
    /// The default for `--export`.
    pub(crate) export: Option<String>,
    #[serde(default)]
    #[cfg_attr(not(target_os = "linux"), expect(dead_code))]
    pub(crate) placement: Placement,
}

/// The workers on which a job without an upload may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Placement {
    #[default]
    SameDirectory,
    SamePath,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Controllers {
    List(Vec<String>),
    Text(String),
}

const DEFAULT_CONTROLLER: &str = "127.0.0.1:7070";

/// The connection and output settings that result from the flags, the environment and the config file.
pub struct Connection {
    client: ClientConfig,
    connector: Connector,
    /// The config file, unless a flag or variable overrides its addresses, token or CA.
    pub login: Option<SavedLogin>,
    pub user: UserName,
    pub format: Format,
    pub no_header: bool,
    pub consistency: Consistency,
}

impl Connection {
    /// Creates the API client. Fails if a controller address or the token is malformed.
    pub fn client(&self) -> Result<Client, Failure> {
        Ok(Client::over(self.connector.clone(), self.client.clone())?.of_account())
    }

    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    /// Returns the fingerprints of the cluster's CAs, or none without TLS. The client must have made a call.
    pub(crate) fn fingerprints(&self) -> Result<Vec<String>, Failure> {
        self.connector.tls().map_or(Ok(Vec::new()), |it| it.fingerprints().map_err(usage_error))
    }

    pub fn client_config(&self) -> &ClientConfig {
        &self.client
    }

    /// Whether the client has only the default controller address, and no token.
    pub(crate) fn is_unconfigured(&self) -> bool {
        self.client.controllers == [DEFAULT_CONTROLLER] && self.client.token.is_none()
    }

    /// Adds the remedy to a failure to reach the cluster. Only `drigs status` explains a lost quorum, which is often brief.
    pub(crate) fn advise(&self, mut failure: Failure, is_status: bool) -> Failure {
        use drigs_client::api::ErrorReason::{NoConnection, NoResponse, NoService, TlsRequired};
        let has_no_login =
            self.is_unconfigured() && matches!(failure.cause, Some(NoConnection | TlsRequired));
        let advice = if has_no_login && std::env::var_os("SUDO_USER").is_some() {
            ". Your login does not apply here, so omit sudo"
        } else if has_no_login {
            ". If this is a lab's cluster, you are not logged in: run your `drigs login` line"
        } else if self.login.is_some() && matches!(failure.cause, Some(NoConnection | NoResponse)) {
            ". If the lab has other machines or addresses now, ask an admin for a new login (`drigs user create NAME`); on one of its machines, `sudo drigs join` finds the cause"
        } else if is_status && failure.cause == Some(NoService) {
            ". `--stale` shows the last known state. Start the missing machines; if they run, `sudo drigs join` there finds the cause; if they are gone for good, see `--recover` in `drigs help init`, which loses what only they have stored"
        } else {
            ""
        };
        failure.message.push_str(advice);
        failure
    }

    pub fn controllers(&self) -> String {
        self.client.controllers.join(", ")
    }

    /// Returns a client for the single controller at `address`, with the same credentials.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn client_for(&self, address: String) -> Result<Client, Failure> {
        let config = ClientConfig { controllers: vec![address], ..self.client.clone() };
        Ok(Client::over(self.connector.clone(), config)?.of_account())
    }
}

impl GlobalArgs {
    /// Reads the settings from the environment alone, for commands that do not have the flags of `drigs`.
    pub(crate) fn from_environment() -> Result<GlobalArgs, Failure> {
        GlobalArgs::augment_args(clap::Command::new("drigs"))
            .try_get_matches_from(["drigs"])
            .and_then(|matches| GlobalArgs::from_arg_matches(&matches))
            .map_err(|error| Failure::usage(drigs_client::spec::one_line_error(&error)))
    }

    /// Returns the connection settings that flags or variables give, as variables for another `drigs` process.
    pub(crate) fn variables(&self) -> Result<Vec<(&'static str, std::ffi::OsString)>, Failure> {
        let given = [
            ("DRIGS_CONTROLLERS", self.controllers.clone().map(Into::into)),
            ("DRIGS_TOKEN", self.secret.read().map_err(usage_error)?.map(Into::into)),
            ("DRIGS_TLS", self.tls.map(|it| it.to_string().into())),
            ("DRIGS_TLS_CA", self.tls_ca.clone().map(Into::into)),
            ("DRIGS_PROXY", self.proxy.clone().map(Into::into)),
        ];
        Ok(given.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.deadline.map_or(ClientConfig::DEFAULT_DEADLINE, |it| {
            it.to_duration().max(Duration::from_millis(1))
        })
    }

    /// Combines the flags with the config file into the final connection settings. Fails if the config file or the token file is
    /// unreadable or invalid.
    pub fn connect(self) -> Result<Connection, Failure> {
        let (config, deadline) = (Config::load()?, self.deadline());
        let format = match (self.output, &config.output) {
            (Some(format), _) => format,
            (None, Some(name)) => clap::ValueEnum::from_str(name, true).map_err(|_| {
                Failure::usage(format!(
                    "invalid output format `{name}` in the config file; use table, wide, json, yaml or csv"
                ))
            })?,
            (None, None) => Format::default(),
        };
        let given = self.secret.read().map_err(usage_error)?;
        let is_overridden = self.controllers.is_some() || given.is_some() || self.tls_ca.is_some();
        let login = config_path().zip(config.token.clone()).filter(|_| !is_overridden);
        // Plain text to the file's cluster says nothing about another one.
        let setting = self
            .tls
            .or(config.tls.filter(|_| self.controllers.is_none() || config.controllers.is_none()));
        let controllers = match (self.controllers, config.controllers) {
            (Some(list), _) | (None, Some(Controllers::Text(list))) => split(&list),
            (None, Some(Controllers::List(list))) => list,
            (None, None) => vec![DEFAULT_CONTROLLER.to_owned()],
        };
        let token = match (given, config.token, config.token_file) {
            (Some(token), _, _) | (None, Some(token), _) => Some(token),
            (None, None, Some(file)) => Some(secret::read_file(&file).map_err(usage_error)?),
            (None, None, None) => None,
        };
        JoinString::reject_as_token(token.as_deref()).map_err(usage_error)?;
        let ca = self.tls_ca.or(config.tls_ca).filter(|file| !file.as_os_str().is_empty());
        let token = token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty());
        let caller = Caller {
            setting,
            ca_file: ca.as_deref(),
            token: token.as_deref(),
            addresses: &controllers,
            ..Caller::default()
        };
        let (mut tls, controllers) = (caller.tls().map_err(usage_error)?, caller.hosts());
        let uses_tls = Connector::from(tls.clone()).tls().is_some();
        let login = login.map(|(path, token)| SavedLogin { path, token, uses_tls });
        if let (Some(login), Some(ca)) = (&login, &ca)
            && let Some(known) = login.known_cluster(ca)?
        {
            tls = tls.map(|it| it.with_known_cluster(known));
        }
        let proxy = self.proxy.or(config.proxy).unwrap_or_default();
        Ok(Connection {
            login,
            connector: Connector::new(tls, Proxy::parse(&proxy).map_err(usage_error)?),
            client: ClientConfig { controllers, token, deadline },
            user: config.user.map_or_else(current_user, UserName::new),
            format,
            no_header: self.no_header,
            consistency: if self.stale { Consistency::Stale } else { Consistency::Linearizable },
        })
    }
}

/// Finds the value of `--output` in a command line that the parser has rejected.
pub fn output_flag(args: &[OsString]) -> Option<Format> {
    let args =
        Vec::from_iter(args.iter().filter_map(|it| it.to_str()).take_while(|it| *it != "--"));
    args.iter().enumerate().rev().find_map(|(index, arg)| {
        let short = || arg.strip_prefix('-')?.split_once('o').filter(|it| !it.0.starts_with('-'));
        let value = match arg.strip_prefix("--output").or_else(|| Some(short()?.1))? {
            "" => *args.get(index + 1)?,
            attached => attached.strip_prefix('=').unwrap_or(attached),
        };
        clap::ValueEnum::from_str(value, false).ok()
    })
}

/// Returns whether the output is JSON, given the value of `--output`. An invalid config file selects no format.
pub fn is_json(flag: Option<Format>) -> bool {
    let configured = || clap::ValueEnum::from_str(&Config::load().ok()?.output?, true).ok();
    flag.or_else(configured) == Some(Format::Json)
}

/// Formats the notice shown on a terminal while a request is being retried. It names no cause, because a controller may itself be
/// waiting for a leader or a worker.
pub fn retry_notice(controllers: &str, left: Duration) -> String {
    let left = Millis::from_secs(left.as_secs_f64().round() as u64);
    format!("drigs: the request to {controllers} has no result yet; retrying for another {left}")
}

impl Config {
    pub(crate) fn load() -> Result<Config, Failure> {
        match config_path() {
            Some(path) => Config::read(&path, std::env::var_os("DRIGS_CONFIG").is_some()),
            None => Ok(Config::default()),
        }
    }

    pub(crate) fn read(path: &Path, must_exist: bool) -> Result<Config, Failure> {
        let text = match fs::read(path) {
            Ok(bytes) => decode(&bytes).map_err(|error| {
                Failure::usage(format!("{}:{}: {error}", path.display(), error.line))
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !must_exist => {
                return Ok(Config::default());
            }
            Err(error) => {
                return Err(Failure::usage(format!("cannot read {}: {error}", path.display())));
            }
        };
        if text.trim().is_empty() {
            return Ok(Config::default());
        }
        let file = path.display().to_string();
        serde_saphyr::from_str(&normalize(&text))
            .map_err(|error| Failure::from(parse_error(&file, &error)))
    }
}

pub(crate) fn usage_error(error: anyhow::Error) -> Failure {
    Failure::usage(format!("{error:#}"))
}

/// Returns the path of the client's config file, or `None` if the user has no home directory.
pub(crate) fn config_path() -> Option<PathBuf> {
    let given = std::env::var_os("DRIGS_CONFIG").map(PathBuf::from);
    given.or_else(|| Some(config_home()?.join("drigs/config.yaml")))
}

fn config_home() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|home| home.join(".config")))
}

fn split(list: &str) -> Vec<String> {
    list.split(',').map(|word| word.trim().to_owned()).filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn retry_notice_names_controllers_and_remaining_time() {
        expect!["drigs: the request to a:7070, b:7070 has no result yet; retrying for another 8s"]
            .assert_eq(&retry_notice("a:7070, b:7070", Duration::from_millis(7998)));
    }
}
