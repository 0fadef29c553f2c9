//! The authentication mode of a controller, and the token that a controller generates when its HTTP port is exposed.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use anyhow::Context as _;
use tracing::warn;

use crate::daemon::config::{Config, is_loopback};
use drigs_client::rpc::secret;
use drigs_core::model::{Role, TokenHash};

/// How callers are identified. Tokens from `drigs token create` work in every mode.
#[derive(Clone)]
pub enum Authentication {
    /// Every caller needs this cluster secret or a token.
    Secret(String),
    /// Loopback callers are identified by their uid. All other callers need a token.
    LocalUsers {
        /// The role given to local users. Root and the controller's own user always have full access.
        role: Role,
        /// Hash of the token that this controller generated for remote callers. The token grants full access through this
        /// controller.
        generated_token: Option<TokenHash>,
    },
    /// `--insecure`: callers without a token have full access.
    Disabled,
}

const TOKEN_FILE: &str = "token";

impl Authentication {
    /// Chooses the authentication mode, and generates a token if remote callers need one. The data directory must exist and be locked.
    ///
    /// # Errors
    /// The token file cannot be written or read.
    pub fn prepare(config: &Config) -> anyhow::Result<Authentication> {
        if let Some(secret) = &config.token {
            return Ok(Authentication::Secret(secret.clone()));
        }
        let Some(role) = config.local_user_role else {
            let (grpc, http) = (config.listen, config.http);
            warn!(
                "--insecure: anyone who can reach {grpc} or {http} can run commands on this cluster without a token"
            );
            return Ok(Authentication::Disabled);
        };
        if is_loopback(config.http) {
            return Ok(Authentication::LocalUsers { role, generated_token: None });
        }
        let path = std::path::absolute(config.data_dir.join(TOKEN_FILE))?;
        ensure_token_file(&path)
            .with_context(|| format!("cannot store an access token in {}", path.display()))?;
        let token = secret::read_file(&path)
            .context("the generated token is unusable; delete its file to get a new token")?;
        warn!(
            "the HTTP address {} is reachable from other machines; remote callers need the token in the file {}",
            config.http,
            path.display()
        );
        Ok(Authentication::LocalUsers { role, generated_token: Some(TokenHash::of(&token)) })
    }

    /// The secret that controllers present to each other.
    pub fn secret(&self) -> Option<String> {
        match self {
            Authentication::Secret(secret) => Some(secret.clone()),
            Authentication::LocalUsers { .. } | Authentication::Disabled => None,
        }
    }

    /// Whether callers on this machine are authenticated by their uid. If so, the server must look up who owns each loopback
    /// connection.
    pub fn uses_uids(&self) -> bool {
        matches!(self, Authentication::LocalUsers { .. })
    }

    /// Whether `credential` is the cluster secret or the generated token. Compares in constant time.
    pub fn grants_full_access(&self, credential: &str) -> bool {
        let expected = match self {
            Authentication::Secret(secret) => Some(TokenHash::of(secret)),
            Authentication::LocalUsers { generated_token, .. } => *generated_token,
            Authentication::Disabled => None,
        };
        expected == Some(TokenHash::of(credential))
    }
}

/// Creates the token file with a random token. An existing file is kept, so that remote clients still work after a restart.
fn ensure_token_file(path: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        let token = format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>());
        drigs_client::durable::replace(path, token.as_bytes(), 0o600)?;
    }
    fs::set_permissions(path, Permissions::from_mode(0o600))
}
