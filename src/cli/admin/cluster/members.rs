//! Raft membership changes. Each step is idempotent, so an interrupted command can be repeated.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Failure, Session};
use drigs_client::api::{MemberAction, MemberView, blob::is_copying};
use drigs_client::spec;
use drigs_core::model::Millis;

#[derive(clap::Args, Clone, Copy, Debug)]
pub struct CatchUp {
    /// Maximum time to wait for the new controller to catch up
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = spec::seconds)]
    wait: Millis,
}

/// ID and address of a controller to add, written as `4=ctl4:7070`.
#[derive(Clone, Debug)]
pub struct NewMember {
    pub id: u64,
    pub address: String,
}

/// A new controller (a Raft learner) counts as caught up when it is at most this many log entries behind the leader.
const MAX_LAG: u64 = 128;
/// How long `drigs cluster remove` waits for stored job data to be copied to the remaining controllers.
const REMOVE_TIMEOUT: Millis = Millis::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Validates a `HOST:PORT` argument.
pub fn address(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(text.to_owned())
        }
        _ => Err(format!("`{text}` is not HOST:PORT, such as ctl4:7070")),
    }
}

impl std::str::FromStr for NewMember {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=').and_then(|(id, address)| {
            Some((id.parse().ok().filter(|id| *id > 0)?, self::address(address).ok()?))
        });
        let (id, address) =
            parts.ok_or_else(|| format!("`{text}` is not ID=HOST:PORT, such as 4=ctl4:7070"))?;
        Ok(NewMember { id, address })
    }
}

pub async fn add(new: NewMember, wait: CatchUp, session: &mut Session<'_>) -> Result<(), Failure> {
    let NewMember { id, address } = &new;
    add_learner(&new, wait, session).await?;
    change_voters(MemberAction::Promote { id: *id }, wait.wait, session).await?;
    session.screen.note(format!("added controller {id} at {address} as a voter"));
    Ok(())
}

pub async fn remove(id: u64, session: &mut Session<'_>) -> Result<(), Failure> {
    change_voters(MemberAction::Remove { id }, REMOVE_TIMEOUT, session).await?;
    session.screen.note(format!("removed controller {id}"));
    Ok(())
}

/// Changes which controllers are Raft voters. Waits up to `wait` while the leader copies stored job data to the new voters.
async fn change_voters(
    action: MemberAction,
    wait: Millis,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + wait.to_duration();
    loop {
        match session.api.act_on_members(action.clone()).await {
            Err(error) if is_copying(&error) && Instant::now() < deadline => {
                session
                    .screen
                    .note("copying stored job data; `drigs storage status` shows the progress");
                sleep(POLL_INTERVAL).await;
            }
            result => return Ok(result?),
        }
    }
}

async fn add_learner(
    new: &NewMember,
    wait: CatchUp,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let NewMember { id, address } = new;
    session.api.act_on_members(MemberAction::Add { id: *id, address: address.clone() }).await?;
    catch_up(*id, address, wait, session).await
}

/// Replaces one controller with another. The old one keeps its vote until the new one has caught up, so fault tolerance never
/// drops.
pub async fn replace(
    old: u64,
    new: NewMember,
    wait: CatchUp,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let members = session.api.cluster().await?.members;
    let is_member = |id: u64| members.iter().any(|member| member.id == id);
    if old == new.id {
        return Err(Failure::usage(format!(
            "controller {old} cannot replace itself: the new controller needs an ID other than {old}; to change a controller's address, use `drigs cluster move`"
        )));
    }
    if !is_member(old) && !is_member(new.id) {
        return Err(Failure::not_found(format!("there is no controller {old}")));
    }
    let is_voter = |id: u64| members.iter().any(|it| it.id == id && it.role != "LEARNER");
    if is_voter(old) && is_voter(new.id) {
        return Err(Failure::usage(format!(
            "controller {} is already a voter and cannot replace another; to shrink the cluster, use `drigs cluster remove {old}`",
            new.id
        )));
    }
    add_learner(&new, wait, session).await?;
    let NewMember { id, address } = new;
    change_voters(MemberAction::Replace { old, new: id }, wait.wait, session).await?;
    session.screen.note(format!("added controller {id} at {address} as a voter"));
    session.screen.note(format!("removed controller {old}"));
    Ok(())
}

async fn catch_up(
    id: u64,
    address: &str,
    wait: CatchUp,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + wait.wait.to_duration();
    let mut reported: Option<Instant> = None;
    loop {
        let status = match session.api.cluster().await {
            Ok(cluster) => {
                let Some(member) = cluster.members.into_iter().find(|member| member.id == id)
                else {
                    return Err(Failure::failed(format!(
                        "controller {id} was removed while it was catching up"
                    )));
                };
                if member.role != "LEARNER" || member.lag.is_some_and(|lag| lag <= MAX_LAG) {
                    return Ok(());
                }
                progress(&member, cluster.last_log)
            }
            // Keep waiting through a leader change.
            Err(error) => error.message,
        };
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!(
                "controller {id} has not caught up within {}: {status}. It remains a non-voting learner and does not affect the quorum. \
                     Check its log and network. Run `drigs cluster add {id} {address}` to keep waiting, or `drigs cluster remove {id}` to remove it",
                wait.wait
            )));
        }
        if reported.is_none_or(|reported| reported.elapsed() >= PROGRESS_INTERVAL) {
            reported = Some(Instant::now());
            session.screen.note(format!("controller {id} is catching up: {status}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn progress(member: &MemberView, last: Option<u64>) -> String {
    match (member.reachable, member.matched, last) {
        (Some(false), ..) => String::from("the leader cannot reach the new controller"),
        (_, Some(matched), Some(last)) if last > 0 => {
            format!("replicated {matched} of {last} entries ({}%)", percent(matched, last))
        }
        _ => String::from("the new controller is receiving a snapshot or has not responded yet"),
    }
}

pub fn percent(part: u64, whole: u64) -> u64 {
    (u128::from(part.min(whole)) * 100 / u128::from(whole.max(1))) as u64
}
