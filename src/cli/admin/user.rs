//! `drigs user`: adds, lists and removes users. A user is a name on a role, tokens, jobs and data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clap::{Args, Subcommand};
use futures::TryStreamExt as _;
use serde::Serialize;
use serde_json::json;

use super::install_line::{self, Invitation};
use super::token::{self, PublicAddresses};
use crate::context::pages;
use crate::job::job_actions::cancel_in_batches;
use crate::{Cell, Failure, Session, Table, setup::whoami};
use drigs_client::api::{
    Api, Consistency::Linearizable, JobAction, JobFilter, JobView, SecretOwner, TargetRef,
};
use drigs_client::rpc::join::Audience;
use drigs_core::level::PRIVACY_LEVEL;
use drigs_core::model::{
    Bytes, Grant, JobId, KnownUser, Millis, Role, RuleChange, Timestamp, TokenChange, TokenName,
    UserName, check_user, counted,
};

const PAGE_SIZE: u32 = 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Subcommand)]
pub enum Action {
    /// Add a user or change their role, and print the user's `drigs login` line
    #[command(name = "create")]
    Add(AddArgs),
    /// List the users
    List,
    /// Revoke a user's tokens, cancel their jobs, and delete all that they own, also on the workers
    #[command(name = "delete")]
    Remove {
        /// User name
        #[arg(value_parser = name)]
        name: UserName,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Args, Clone, Debug)]
pub struct AddArgs {
    /// User name
    #[arg(value_parser = name)]
    name: UserName,
    /// Role: viewer, user or admin. It also limits the user's other logins [default: the present role, or user]
    #[arg(long, value_parser = role)]
    role: Option<Role>,
    /// The name has no login left, and this is the same person, who gets its jobs, secrets and data
    #[arg(long)]
    existing: bool,
    /// Lifetime of the login, such as 12h or 30d [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = token::lifetime)]
    expires: Option<Millis>,
    #[command(flatten)]
    public: PublicAddresses,
}

/// A row of `drigs user list`.
#[derive(Serialize)]
struct UserView {
    name: UserName,
    /// The user's role or, without one, the highest among the valid tokens.
    role: Option<Role>,
    tokens: u32,
    /// When the user's last token expires.
    expires_at: Option<Timestamp>,
    stored_bytes: Bytes,
}

/// Finds what belongs to one user.
struct Owner<'a> {
    api: &'a dyn Api,
    name: &'a UserName,
}

pub async fn run(action: Action, session: &mut Session<'_>) -> Result<(), Failure> {
    match action {
        Action::Add(args) => add(args, session).await,
        Action::List => list(session).await,
        Action::Remove { name, yes } => {
            let owner = Owner { api: session.api, name: &name };
            confirm_removal(&owner, yes, session).await?;
            remove(&owner, session).await.map_err(|mut failure| {
                failure.message += &format!("; {name} is partly removed, so repeat this command");
                failure
            })?;
            session.screen.note(format!("removed {name}"));
            session.screen.report(&json!({ "user": name, "done": "removed" }))
        }
    }
}

fn name(text: &str) -> Result<UserName, String> {
    check_user(text).map(|()| UserName::new(text)).map_err(|error| error.message)
}

fn role(text: &str) -> Result<Role, &'static str> {
    Role::from_name(text).ok_or("expected viewer, user or admin")
}

async fn add(args: AddArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let AddArgs { name, role, existing, expires, public } = args;
    let owner = Owner { api: session.api, name: &name };
    let earlier = owner.tokens().await?;
    let is_new = earlier.is_empty() && !existing;
    if is_new && (owner.has_data().await? || owner.has_former_rights().await?) {
        return Err(Failure::failed(format!(
            "{name} has no login, but still has jobs, secrets, data, workers or access that was granted. For the same person, add --existing; for another, first run `drigs user delete {name}`"
        )));
    }
    let present = if is_new { None } else { owner.role().await? };
    let role = role.or(present).unwrap_or(Role::User);
    set_role(&name, role, present > Some(role), session).await?;
    let accounts = session.api.find_accounts(name.clone()).await?;
    let grant = Grant::Person { user: name.clone(), role };
    let (token_name, token) = token::issue(grant, None, expires, session).await?;
    let join = token::join_string(Audience::User, public, token, session)?;
    let (join_string, controllers) = (&join.encode(), &join.controllers);
    let line = join.command_line();
    if !earlier.is_empty() {
        let names = earlier.iter().map(TokenName::as_str).collect::<Vec<_>>().join(" ");
        session.screen.note(format!("note: the earlier logins of {name} are still valid, with at most the role {role}; to end them, run `drigs token delete {names}`"));
    }
    if !accounts.is_empty() && role > Role::Viewer {
        session.screen.note(format!("note: the jobs of {name} run under the existing account `{name}` on {}, and can read its files; if that is another person, run `drigs token delete {token_name}` and choose another name", accounts.join(", ")));
    }
    let until = token::validity(expires);
    session.screen.note(format!("added {name} with the role {role}, {until}. Send this line privately; it will not be shown again:"));
    let result = json!({ "user": name, "role": role, "token_name": token_name, "login": line });
    let invitation = Invitation { action: install_line::Action::Login, controllers, join_string };
    install_line::show(invitation, &line, result, session).await
}

async fn set_role(
    name: &UserName,
    role: Role,
    is_lower: bool,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    if is_lower && whoami::fetch(session).await?.user.as_ref() == Some(name) {
        return Err(Failure::failed(format!(
            "you are logged in as {name}, and cannot lower your own role; ask another admin, or get a weaker token from `drigs token create`"
        )));
    }
    // During an upgrade, users can still be added. Only a lower role must wait for its end.
    if is_lower || session.api.cluster().await?.feature_level >= PRIVACY_LEVEL {
        session.api.change_rules(RuleChange::Role { name: name.clone(), role }).await?;
    }
    Ok(())
}

async fn list(session: &mut Session<'_>) -> Result<(), Failure> {
    let new = |name: &UserName| UserView {
        name: name.clone(),
        role: None,
        tokens: 0,
        expires_at: None,
        stored_bytes: Bytes(0),
    };
    let mut users = BTreeMap::new();
    for token in session.api.tokens(session.consistency).await? {
        let Grant::Person { user, role } = token.grant else { continue };
        let user = users.entry(user).or_insert_with_key(new);
        user.expires_at = match user.tokens {
            0 => token.expires_at,
            _ => user.expires_at.zip(token.expires_at).map(|(one, other)| one.max(other)),
        };
        user.tokens += 1;
        if token.expires_at.is_none_or(|at| at > session.screen.now()) {
            user.role = user.role.max(Some(role));
        }
    }
    for (name, known) in session.api.rules(session.consistency).await?.known_users {
        let user = users.entry(name).or_insert_with_key(new);
        user.role = known.role.or(user.role);
    }
    for usage in session.api.storage_usage(session.consistency).await? {
        if usage.used > Bytes(0) {
            users.entry(usage.user).or_insert_with_key(new).stored_bytes = usage.used;
        }
    }
    let users: Vec<UserView> = users.into_values().collect();
    session.screen.show(&users, |screen| {
        Table::new(&users)
            .column("~NAME", |it| it.name.as_str())
            .column("ROLE", |it| Cell::optional(it.role))
            .column(">TOKENS", |it| it.tokens)
            .column("EXPIRES", |it| {
                Cell::optional((it.tokens > 0).then(|| token::expiry(it.expires_at, screen)))
            })
            .column(">STORED", |it| it.stored_bytes)
            .draw(screen)
    })
}

async fn confirm_removal(
    owner: &Owner<'_>,
    yes: bool,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let (name, tokens) = (owner.name, owner.tokens().await?.len());
    if whoami::fetch(session).await?.user.as_ref() == Some(name) {
        return Err(Failure::failed(format!(
            "you are logged in as {name}, and cannot remove yourself; ask another admin"
        )));
    }
    let (secrets, jobs) = (owner.secrets().await?.len(), owner.jobs(true).await?.len());
    let stored = owner.stored().await?;
    let datasets = owner.datasets().await?;
    if tokens == 0 && owner.record().await?.is_none() && !owner.has_data().await? {
        return Err(Failure::not_found(format!("no user `{name}`; see `drigs user list`")));
    }
    let shared = Vec::from_iter(datasets.iter().filter(|(_, it)| **it).map(|(it, _)| it.as_str()));
    let shared = match shared.join(", ") {
        none if none.is_empty() => none,
        names => {
            format!(", including the shared {names}; jobs that need those can no longer start")
        }
    };
    session.screen.note(format!(
        "Removing {name} will:\n  revoke {}\n  cancel {}\n  delete {}\n  delete {}{shared}\n  delete the commands, files, results, checkpoints and logs of {} ({stored} stored)\n  delete {name}'s quotas, reservations, caches, and the home and account that DRIGS made on each worker\nUsage, events, and the names and outcomes of the jobs remain.",
        counted(tokens, "token"),
        counted(owner.jobs(false).await?.len(), "unfinished job"),
        counted(secrets, "secret"), counted(datasets.len(), "dataset"),
        counted(jobs, "job"),
    ));
    session.screen.confirm("This cannot be undone. Continue?", yes)
}

/// Each step lists what is left, so the removal can be repeated. Tokens and jobs go first, because they can create the rest.
async fn remove(owner: &Owner<'_>, session: &mut Session<'_>) -> Result<(), Failure> {
    for name in owner.tokens().await? {
        owner.api.change_tokens(TokenChange::Revoke { name }).await?;
    }
    cancel_jobs(owner, session).await?;
    Ok(owner.api.remove_user(owner.name.clone()).await?)
}

/// Cancels the user's jobs, including any that they submit meanwhile, and waits until all have stopped.
async fn cancel_jobs(owner: &Owner<'_>, session: &mut Session<'_>) -> Result<(), Failure> {
    let (mut cancelled, mut shown) = (BTreeSet::new(), 0);
    loop {
        let jobs = owner.jobs(false).await?;
        if jobs.is_empty() {
            return Ok(());
        }
        let new = jobs.iter().filter(|job| !cancelled.contains(*job));
        let done = cancel_in_batches(new.map(|job| (owner.name, *job)).collect(), session).await;
        cancelled.extend(done);
        for job in jobs.iter().filter(|job| cancelled.insert(**job)) {
            let result =
                owner.api.act(TargetRef::Job(*job), JobAction::Cancel, session.user.clone()).await;
            if let Err(error) = result
                && !owner.api.job(*job, Linearizable).await?.job.status.is_final()
            {
                return Err(error.into());
            }
        }
        if std::mem::replace(&mut shown, jobs.len()) != jobs.len() {
            session.screen.note(format!("waiting for {} to stop; `drigs explain {}` says why. Nothing is deleted until then, so repeat this command if you interrupt it", counted(shown, "job"), jobs[0]));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Owner<'_> {
    async fn tokens(&self) -> Result<Vec<TokenName>, Failure> {
        let mut tokens = self.api.tokens(Linearizable).await?;
        tokens.retain(|it| matches!(&it.grant, Grant::Person { user, .. } if user == self.name));
        Ok(tokens.into_iter().map(|it| it.name).collect())
    }

    async fn record(&self) -> Result<Option<KnownUser>, Failure> {
        Ok(self.api.rules(Linearizable).await?.known_users.remove(self.name))
    }

    /// Returns the user's role or, without one, the highest of the tokens.
    async fn role(&self) -> Result<Option<Role>, Failure> {
        let roles =
            self.api.tokens(Linearizable).await?.into_iter().filter_map(|it| match it.grant {
                Grant::Person { user, role } if user == *self.name => Some(role),
                _ => None,
            });
        Ok(self.record().await?.and_then(|it| it.role).or(roles.max()))
    }

    /// Whether an earlier user of the name was given something. An admin can also name a future user, so only a known one counts.
    async fn has_former_rights(&self) -> Result<bool, Failure> {
        let (api, name) = (self.api, self.name);
        let rules = api.rules(Linearizable).await?;
        let filter = JobFilter { finished: true, limit: PAGE_SIZE, ..JobFilter::default() };
        let is_granted = |job: JobView| std::future::ready(job.readers.contains(name));
        Ok(rules.known_users.contains_key(name)
            && (rules.bookings.values().any(|it| it.users.contains(name))
                || api.queues(Linearizable).await?.iter().any(|it| it.queue.users.contains(name))
                || api
                    .destinations(Linearizable)
                    .await?
                    .iter()
                    .any(|it| it.settings.users.contains(name))
                || api
                    .workers(Linearizable)
                    .await?
                    .iter()
                    .any(|it| it.owner.as_deref() == Some(name.as_str()))
                || pages::jobs(api, filter, Linearizable).try_any(is_granted).await?))
    }

    async fn has_data(&self) -> Result<bool, Failure> {
        Ok(self.has_jobs().await?
            || !self.secrets().await?.is_empty()
            || !self.datasets().await?.is_empty()
            || self.stored().await? > Bytes(0))
    }

    async fn has_jobs(&self) -> Result<bool, Failure> {
        let user = Some(self.name.to_string());
        let filter = JobFilter { user, finished: true, limit: 1, ..JobFilter::default() };
        Ok(self.api.jobs(filter, Linearizable).await?.jobs.iter().any(|it| it.user == *self.name))
    }

    /// Returns the unfinished jobs, and with `finished` also the others.
    async fn jobs(&self, finished: bool) -> Result<Vec<JobId>, Failure> {
        let user = Some(self.name.to_string());
        let filter = JobFilter { user, finished, limit: PAGE_SIZE, ..JobFilter::default() };
        let jobs = pages::jobs(self.api, filter, Linearizable);
        let own = jobs.try_filter(|it| std::future::ready(it.user == *self.name));
        Ok(own.map_ok(|it| it.job_id).try_collect().await?)
    }

    fn of_secrets(&self) -> SecretOwner {
        SecretOwner { user: self.name.clone(), explicit: true }
    }

    async fn secrets(&self) -> Result<Vec<String>, Failure> {
        let secrets = self.api.secrets(self.of_secrets(), Linearizable).await?;
        Ok(secrets.into_iter().map(|it| it.name).collect())
    }

    /// Returns the names of the datasets, each with whether a version is shared.
    async fn datasets(&self) -> Result<BTreeMap<String, bool>, Failure> {
        let all = self.api.datasets(self.of_secrets(), Linearizable).await?;
        let mut own = BTreeMap::new();
        for dataset in all.into_iter().filter(|it| it.id.owner == *self.name) {
            *own.entry(dataset.id.name).or_default() |= dataset.shared;
        }
        Ok(own)
    }

    async fn stored(&self) -> Result<Bytes, Failure> {
        let usage = self.api.storage_usage(Linearizable).await?;
        Ok(usage.iter().find(|it| it.user == *self.name).map_or(Bytes(0), |it| it.used))
    }
}
