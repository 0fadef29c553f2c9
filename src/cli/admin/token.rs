//! `drigs token`: manages the access tokens of users and workers.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;

use crate::{Failure, Screen, Session, Table};
use drigs_client::api::{Consistency, TokenView};
use drigs_client::rpc::{
    join::{self, Audience, JoinString},
    pinned_ca::add_to_token,
};
use drigs_core::model::{
    Grant, Millis, Role, Timestamp, TokenChange, TokenHash, TokenName, UserName,
};

#[derive(Clone, Debug, Subcommand)]
pub enum TokenAction {
    /// Create a user token or a worker join token; it is printed only once
    Create(CreateArgs),
    /// List tokens
    List,
    /// Revoke tokens
    #[command(name = "delete")]
    Revoke {
        /// Token names, as shown by `drigs token list`
        #[arg(required = true)]
        names: Vec<String>,
    },
}

#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    /// User that the token authenticates, and that owns the jobs submitted with it. With --role worker: the only user whose jobs the
    /// workers get [default for workers: all users]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Role that the token grants
    #[arg(long, value_enum, default_value_t = TokenRole::User)]
    role: TokenRole,
    /// Lifetime, such as 12h or 30d [default: unlimited; 1h for --role worker]
    #[arg(long, value_name = "TIME", visible_alias = "ttl", value_parser = lifetime)]
    expires: Option<Millis>,
    /// Maximum number of workers that can join with the token [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Token name [default: generated]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    public: PublicAddresses,
}

// The flags that choose the addresses in a join string.
#[derive(Args, Clone, Debug)]
pub(super) struct PublicAddresses {
    /// Controller addresses to put in the join string, such as public ones, comma-separated [default: those that this client
    /// and the controllers use]
    #[arg(long = "address", value_name = "HOST:PORT", value_delimiter = ',', value_parser = join::parse_address)]
    addresses: Vec<String>,
    /// Public URLs of the HTTP API to put in a user's join string, comma-separated [default: ask the controllers at login]
    #[arg(long = "url", value_name = "URL", value_delimiter = ',', value_parser = url)]
    urls: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TokenRole {
    /// Read-only access
    Viewer,
    /// Read access, plus submitting and managing the user's own jobs
    User,
    /// Full access
    Admin,
    /// Lets a machine join the cluster as a worker; it then receives a token of its own
    Worker,
}

/// Default lifetime of a join token. It is short because the token is needed only during setup.
const JOIN_LIFETIME: Millis = Millis::from_hours(1);

pub(super) fn lifetime(text: &str) -> Result<Millis, String> {
    match Millis::parse(text, Millis::from_hours(24)) {
        Ok(Millis(0)) => {
            Err(String::from("a token's lifetime must be more than 0, such as 12h or 30d"))
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn url(text: &str) -> Result<String, &'static str> {
    match text.parse::<hyper::Uri>() {
        Ok(uri) if matches!(uri.scheme_str(), Some("http" | "https")) => Ok(text.to_owned()),
        _ => Err("expected a URL such as https://HOST:8000"),
    }
}

pub async fn run(action: TokenAction, session: &mut Session<'_>) -> Result<(), Failure> {
    match action {
        TokenAction::Create(args) => create(args, session).await,
        TokenAction::List => {
            let tokens = session.api.tokens(session.consistency).await?;
            session.screen.show(&tokens, |screen| table(&tokens, screen))
        }
        TokenAction::Revoke { names } => {
            for name in names {
                let change = TokenChange::Revoke { name: TokenName::new(name.as_str()) };
                session.api.change_tokens(change).await?;
                session.screen.note(format!("revoked {name}"));
            }
            Ok(())
        }
    }
}

async fn create(args: CreateArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let (audience, lifetime) = match args.role == TokenRole::Worker {
        true => (Audience::Worker, args.expires.or(Some(JOIN_LIFETIME))),
        false => (Audience::User, args.expires),
    };
    let (name, token) = issue(grant(&args)?, args.name, lifetime, session).await?;
    let until = validity(lifetime);
    session.screen.note(format!("created token {name}, valid {until}; copy the token now, because it will not be shown again:"));
    let mut result = json!({ "name": name, "token": token });
    if session.remote.is_none() {
        return session.screen.show(&result, |_| format!("{token}\n"));
    }
    let join = join_string(audience, args.public, token.clone(), session)?;
    result["join"] = join.encode().into();
    // Scripts read the token from stdout.
    session.screen.show(&result, |_| format!("{token}\n"))?;
    if !session.screen.confide(join.command_line()) && session.screen.is_table() {
        session.screen.note("note: with -o json, the field `join` has the join string");
    }
    Ok(())
}

pub(super) fn validity(lifetime: Option<Millis>) -> String {
    lifetime.map_or(String::from("until revoked"), |it| format!("for {it}"))
}

/// Creates a token, and returns its name and text. The client generates the secret and sends only its hash. A retried request
/// carries the same hash, so it cannot create a second token.
pub(super) async fn issue(
    grant: Grant,
    name: Option<String>,
    lifetime: Option<Millis>,
    session: &Session<'_>,
) -> Result<(TokenName, String), Failure> {
    let name = TokenName::new(name.unwrap_or_else(|| {
        let prefix = match &grant {
            Grant::Person { user, .. } => user.as_str(),
            Grant::Join { .. } | Grant::Worker { .. } => "join",
        };
        let prefix: String = prefix.chars().filter(char::is_ascii_alphanumeric).collect();
        let prefix = if prefix.is_empty() { "user" } else { &prefix };
        format!("{prefix}-{}", &uuid::Uuid::new_v4().simple().to_string()[..6])
    }));
    let fingerprints = match session.remote {
        Some(_) => {
            // The client learns the CA from its first connection.
            session.api.rules(Consistency::Stale).await?;
            session.connection()?.fingerprints()?
        }
        None => Vec::new(),
    };
    let token = add_to_token(&name.token(rand::random()), &fingerprints);
    let hash = TokenHash::of(&token);
    let change = TokenChange::Create { name: name.clone(), hash, grant, lifetime };
    session.api.change_tokens(change).await?;
    Ok((name, token))
}

/// Returns the join string with which a new token's holder connects to the cluster.
pub(super) fn join_string(
    audience: Audience,
    args: PublicAddresses,
    token: String,
    session: &mut Session<'_>,
) -> Result<JoinString, Failure> {
    let connection = session.connection()?;
    let ca = connection.fingerprints()?;
    let mut controllers = args.addresses;
    if controllers.is_empty() {
        controllers = default_addresses(
            &connection.client_config().controllers,
            session.client()?.dialer().addresses(),
        );
    }
    let join = JoinString { audience, controllers, urls: args.urls, ca, token };
    if let Some(warning) = join.loopback_warning() {
        session.screen.note(format!("note: {warning}"));
    } else if join.ca.is_empty() {
        session.screen.note(
            "note: this cluster does not use TLS, so connect only over a network that you trust",
        );
    }
    Ok(join)
}

/// Returns the controller addresses to give to a new token's holder: all configured and discovered ones, except loopback addresses.
/// If that leaves none, returns the configured ones.
fn default_addresses(configured: &[String], discovered: Vec<String>) -> Vec<String> {
    let others = discovered.into_iter().filter(|address| !configured.contains(address));
    let all = configured.iter().cloned().chain(others);
    let remote: Vec<String> = all.filter(|address| !join::is_local(address)).collect();
    if remote.is_empty() { configured.to_vec() } else { remote }
}

fn grant(args: &CreateArgs) -> Result<Grant, Failure> {
    let role = match args.role {
        TokenRole::Viewer => Role::Viewer,
        TokenRole::User => Role::User,
        TokenRole::Admin => Role::Admin,
        TokenRole::Worker => {
            return Ok(Grant::Join {
                uses: args.uses,
                owner: args.user.as_deref().map(UserName::from),
            });
        }
    };
    if args.uses.is_some() {
        return Err(Failure::usage("--uses requires --role worker"));
    }
    match &args.user {
        Some(user) => Ok(Grant::Person { user: UserName::new(user.as_str()), role }),
        None => Err(Failure::usage(format!("--role {role} requires --user NAME"))),
    }
}

pub(super) fn expiry(expires_at: Option<Timestamp>, screen: &Screen<'_>) -> String {
    match expires_at {
        None => String::from("never"),
        Some(at) if at <= screen.now() => String::from("EXPIRED"),
        Some(at) => screen.time(at),
    }
}

fn table(tokens: &[TokenView], screen: &Screen<'_>) -> String {
    let role = |token: &TokenView| match &token.grant {
        Grant::Person { role, .. } => role.to_string(),
        Grant::Join { uses: None, .. } => String::from("join"),
        Grant::Join { uses: Some(uses), .. } => format!("join ({uses} left)"),
        Grant::Worker { .. } => String::from("worker"),
    };
    let user = |token: &TokenView| match &token.grant {
        Grant::Person { user, .. } => user.to_string(),
        grant => grant.worker_owner().map(UserName::to_string).unwrap_or_default(),
    };
    Table::new(tokens)
        .column("~NAME", |token| token.name.as_str())
        .column("ROLE", role)
        .column("USER", user)
        .column("CREATED", |token| screen.time(token.created_at))
        .column("EXPIRES", |token| expiry(token.expires_at, screen))
        .draw(screen)
}
