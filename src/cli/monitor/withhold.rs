//! `drigs worker drain|resume --gpu`, and the wait of `drigs worker maintain`.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Failure, Session, admin::settings};
use drigs_client::api::{Consistency::Linearizable, GpuView};
use drigs_core::model::{Gpu, Setting};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time in which a connected worker applies a change. It may first have to wait for a hung driver.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);

/// See [`Gpu::withheld_for`].
pub fn withheld_for(gpu: &GpuView) -> Option<&str> {
    gpu.reason.as_ref()?.strip_prefix(Gpu::WITHHELD)
}

/// Returns the state that people are shown, which tells the kinds of OFFLINE apart.
pub fn shown_state(gpu: &GpuView) -> &str {
    match &gpu.reason {
        Some(it) if it.starts_with(Gpu::WITHHELD) => "WITHHELD",
        Some(it) if it.starts_with(Gpu::WAITING) => "WAITING",
        Some(_) | None => &gpu.state,
    }
}

/// Withholds the GPUs `wanted` or, without a reason, offers them again. With `wait`, returns when they have no jobs.
pub async fn set(
    worker: &str,
    wanted: &[String],
    reason: Option<String>,
    wait: bool,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let all = gpus_of(worker, session).await?;
    let find = |text: &String| {
        let is_named = |it: &&GpuView| {
            [&it.uuid, &it.device_id].contains(&text) || it.device_id == format!("gpu-{text}")
        };
        all.iter().find(is_named).ok_or_else(|| {
            Failure::not_found(format!("{worker} has no GPU `{text}`; `drigs gpus` lists them"))
        })
    };
    let named = wanted.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let chosen =
        Vec::from_iter(all.iter().filter(|gpu| named.iter().any(|it| it.uuid == gpu.uuid)));
    let withheld = session.api.rules(Linearizable).await?.settings.gpus.withheld;
    for gpu in &chosen {
        if let Some(cause) =
            withheld_for(gpu).filter(|_| reason.is_none() && !withheld.contains_key(&gpu.uuid))
        {
            return Err(Failure::failed(format!(
                "{} was not withheld by `drigs worker drain --gpu`; the cause is: {cause}",
                gpu.device_id
            )));
        }
        settings::change(
            Setting::WithholdGpu { gpu: gpu.uuid.clone(), reason: reason.clone() },
            session,
        )
        .await?;
    }
    let is_chosen = |gpu: &GpuView| chosen.iter().any(|it| it.uuid == gpu.uuid);
    let is_applied = |gpu: &GpuView| match reason {
        Some(_) => gpu.state == "OFFLINE",
        None => !withheld_for(gpu)
            .zip(withheld.get(&gpu.uuid))
            .is_some_and(|(now, old)| now.starts_with(old)),
    };
    confirm(worker, |it| !is_chosen(it) || is_applied(it), session).await?;
    let done = if reason.is_some() { "withheld" } else { "resumed" };
    let names = Vec::from_iter(chosen.iter().map(|it| it.device_id.as_str()));
    session.screen.note(format!("{done} {} of {worker}", names.join(", ")));
    while wait
        && gpus_of(worker, session).await?.iter().any(|it| is_chosen(it) && !it.held_by.is_empty())
    {
        sleep(5 * POLL_INTERVAL).await;
    }
    session.screen.report(&serde_json::json!({ "worker": worker, "gpus": names, "done": done }))
}

/// Waits until the worker reports a change for each of its GPUs.
pub async fn confirm(
    worker: &str,
    is_applied: impl Fn(&GpuView) -> bool,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    while !gpus_of(worker, session).await?.iter().all(&is_applied) {
        if Instant::now() > deadline {
            return Err(Failure::failed(format!(
                "the change is stored, but {worker} has not applied it; check that it is connected, and that it and the controllers run DRIGS 0.5 or later"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// `worker` is a name or an id.
async fn gpus_of(worker: &str, session: &Session<'_>) -> Result<Vec<GpuView>, Failure> {
    let all = session.api.workers(Linearizable).await?;
    let found =
        all.iter().find(|it| it.name == worker).or(all.iter().find(|it| it.worker_id == worker));
    let found = found.ok_or_else(|| {
        Failure::not_found(format!("no worker `{worker}`; `drigs workers` lists them"))
    })?;
    Ok(session
        .api
        .gpus(Linearizable)
        .await?
        .into_iter()
        .filter(|it| it.worker == found.name)
        .collect())
}
