//! `drigs notify`: manages the webhooks and mail servers that receive notifications.

use clap::{
    Args, Subcommand,
    builder::{PossibleValuesParser, TypedValueParser as _},
};
use serde_json::json;

use crate::{Cell, Failure, Session, Table, data::secret_input};
use drigs_client::api::{
    SecretValue,
    notify::{MAX_URL_LEN, printable_name},
};
use drigs_core::model::{
    Collect as _, DestinationSettings, UserName, WebhookFormat, text::strip_bom,
};

#[derive(Clone, Debug, Subcommand)]
pub enum NotifyAction {
    /// Create or replace a destination; reads its URL from standard input
    #[command(alias = "create", after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// List destinations with their backlog and last error
    List,
    /// Send a test message, and report whether the receiver accepted it
    Test {
        /// Destination name
        name: String,
        /// Recipient of a test mail; defaults to the destination's first admin
        #[arg(long, value_name = "ADDRESS")]
        to: Option<String>,
    },
    /// Delete a destination and its backlog
    Delete {
        /// Destination name
        name: String,
    },
}

const SET_EXAMPLES: &str = "\
URLs:
  https://HOST/PATH                       webhook, such as Slack's
  smtps://USER:PASSWORD@HOST              mail server with TLS, port 465
  smtp://USER:PASSWORD@HOST?tls=required  mail server with STARTTLS, port 587
  smtp://HOST                             mail server without encryption, port 25

Examples:
  drigs notify set ops --alerts < slack-url
  drigs notify set chat --all-users --format discord < discord-url
  drigs notify set mail --all-users --from drigs@example.org --domains example.org < smtp-url";

#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// Destination name, which users can give to `--notify-to`
    name: String,
    /// Catches a URL on the command line, which the parser's own error would print.
    #[arg(hide = true)]
    url: Vec<String>,
    /// Accept notifications about the jobs of all users
    #[arg(long, conflicts_with = "users")]
    all_users: bool,
    /// Accept notifications about the jobs of these users
    #[arg(long, value_name = "USERS", value_delimiter = ',')]
    users: Vec<String>,
    /// Send alerts about lost workers and quarantined GPUs to this destination
    #[arg(long)]
    alerts: bool,
    /// Message format of a chat other than Slack
    #[arg(long, value_parser = PossibleValuesParser::new(WebhookFormat::ALL.map(WebhookFormat::as_str))
        .try_map(|name| WebhookFormat::from_name(&name).ok_or("unknown format")))]
    format: Option<WebhookFormat>,
    /// Sender's address
    #[arg(long, value_name = "ADDRESS", help_heading = "Mail")]
    from: Option<String>,
    /// Domains that jobs may send mail to; a user's own address is USER@ the first
    #[arg(long, value_name = "DOMAINS", value_delimiter = ',', help_heading = "Mail")]
    domains: Vec<String>,
    /// Addresses that receive the alerts
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', help_heading = "Mail")]
    admins: Vec<String>,
}

pub async fn run(action: NotifyAction, session: &mut Session<'_>) -> Result<(), Failure> {
    let (name, done, note) = match action {
        NotifyAction::List => return list(session).await,
        NotifyAction::Set(args) => (set(args, session).await?, "set", "set destination"),
        NotifyAction::Test { name, to } => {
            session.api.test_destination(name.clone(), to).await?;
            (name, "tested", "sent a test message to destination")
        }
        NotifyAction::Delete { name } => {
            let destinations = session.api.destinations(session.consistency).await?;
            if destinations.iter().all(|destination| destination.name != name) {
                return Err(Failure::not_found(format!(
                    "no destination `{}`; `drigs notify list` lists them",
                    printable_name(&name)
                )));
            }
            session.api.delete_destination(name.clone()).await?;
            (name, "deleted", "deleted destination")
        }
    };
    session.screen.note(format!("{note} {name}"));
    session.screen.report(&json!({ "destination": name, "done": done }))
}

/// Creates or replaces a notification [destination](drigs_core::model::Destination), and returns its name.
async fn set(args: SetArgs, session: &mut Session<'_>) -> Result<String, Failure> {
    let SetArgs { name, url, all_users, users, alerts, from, domains, admins, format } = args;
    if !url.is_empty() {
        return Err(Failure::usage(
            "send the URL on standard input, because other users can see command lines: drigs notify set NAME < FILE",
        ));
    }
    let users = users.into_iter().map(UserName::new).into_set();
    let admins = admins.into_set();
    let settings = DestinationSettings { all_users, users, alerts, from, domains, admins, format };
    settings.check(&name).map_err(|error| Failure::usage(error.to_string()))?;
    let input = secret_input::read("URL", 2 * MAX_URL_LEN as u64)?;
    let url = strip_bom(&input).trim_ascii();
    session.api.set_destination(name.clone(), settings, SecretValue(url.to_vec())).await?;
    Ok(name)
}

async fn list(session: &mut Session<'_>) -> Result<(), Failure> {
    let destinations = session.api.destinations(session.consistency).await?;
    session.screen.show(&destinations, |screen| {
        let time = |at: Option<_>| Cell::optional(at.map(|at| screen.time(at)));
        Table::new(&destinations)
            .column("NAME", |it| it.name.as_str())
            .column("~SERVER", |it| it.server.as_str())
            .column("~USERS", |it| Cell::optional(users(&it.settings)))
            .column("ALERTS", |it| if it.settings.alerts { "yes" } else { "no" })
            .column(">BACKLOG", |it| it.status.backlog)
            .column(">DELIVERED", |it| it.status.delivered)
            .column(">DROPPED", |it| it.status.dropped)
            .column("LAST DELIVERY", |it| time(it.status.last_delivered_at))
            .column("LAST FAILURE", |it| time(it.status.last_error_at))
            .column("~ERROR", |it| Cell::optional(it.status.last_error.as_ref()))
            .draw(screen)
    })
}

fn users(settings: &DestinationSettings) -> Option<String> {
    let names: Vec<&str> = settings.users.iter().map(UserName::as_str).collect();
    match settings.all_users {
        true => Some(String::from("all")),
        false => (!names.is_empty()).then(|| names.join(",")),
    }
}
