//! Gets the job's [`PackageList`] from the leader, or resolves it and makes it the job's.

use std::{thread::sleep, time::Duration};

use super::{build::Build, tool};
use crate::shim::setup::command::{SetupError, notice};
use crate::system::clock::BootTime;
use drigs_client::api::blob::PackageAnswer;
use drigs_core::model::{Millis, PackageList};

const MIN_POLL: Duration = Duration::from_millis(20);
const MAX_POLL: Duration = Duration::from_millis(500);
const WAIT_VARIABLE: &str = "BUILD_INDEX_TIMEOUT";
/// How long an attempt waits for an index that it cannot reach. It holds its GPUs meanwhile.
const INDEX_TIMEOUT: Millis = Millis::from_secs(60);
const INDEX_RETRY: Duration = Duration::from_secs(5);

pub type Resolve<'a> = &'a mut dyn FnMut(&mut Build<'_>) -> Result<Vec<String>, SetupError>;

/// Returns the list with this key. `own_last` is the last one that this worker has installed.
pub fn agree(
    build: &mut Build<'_>,
    key: &str,
    own_last: Option<Vec<String>>,
    resolve: Resolve<'_>,
) -> Result<Vec<String>, SetupError> {
    let helper = build.helper;
    let ask = |proposal| {
        helper
            .ask(key, proposal)
            .map_err(|it| format!("cannot get the job's list of packages: {it}"))
    };
    let mut poll = MIN_POLL;
    let list = loop {
        let last = match ask(None)? {
            PackageAnswer { list: Some(list), .. } => break list,
            PackageAnswer { must_wait: true, .. } => {
                sleep(poll);
                poll = MAX_POLL.min(poll * 5 / 4);
                continue;
            }
            PackageAnswer { last, .. } => {
                last.map(|it| it.lines).or(own_last.clone()).filter(|_| !build.wanted.rebuild)
            }
        };
        build.has_fallback = last.is_some();
        let resolved = resolve(build);
        build.has_fallback = false;
        let (lines, is_fallback) = match (resolved, last) {
            (Ok(lines), _) => (lines, false),
            (Err(error), Some(last)) if tool::is_unreachable(&error.output) => (last, true),
            (Err(error), _) => {
                wait_for_index(build, error)?;
                continue;
            }
        };
        let own = PackageList { key: String::new(), lines, is_fallback };
        let fits = own.size() + key.len() <= PackageList::MAX_BYTES;
        let agreed = if fits { ask(Some(own.clone()))?.list } else { None };
        if agreed.is_none() {
            notice(
                "warning: each attempt of the job resolves its packages by itself, because its lists would exceed 256 KiB",
            );
        }
        break agreed.unwrap_or(own);
    };
    if list.is_fallback {
        build.is_offline.set(true);
        notice(
            "warning: the package index could not be reached, so the job has the packages of your last job with the same requirements; `drigs inspect --packages` lists them",
        );
    }
    Ok(list.lines)
}

/// Returns `error`, unless its cause is an index that may still come back.
pub fn wait_for_index(build: &mut Build<'_>, error: SetupError) -> Result<(), SetupError> {
    if !tool::is_unreachable(&error.output) || build.is_on("UV_OFFLINE") {
        return Err(error);
    }
    let timeout = tool::duration(build.job_env, WAIT_VARIABLE, INDEX_TIMEOUT)?;
    let now = BootTime::now();
    let is_first = build.outage_began.is_none();
    let waited = now.since(*build.outage_began.get_or_insert(now));
    if waited >= timeout {
        return Err(error);
    }
    if is_first {
        notice(&format!(
            "cannot reach the package index; trying again for {timeout}, or as long as -e {WAIT_VARIABLE} says"
        ));
    }
    sleep(INDEX_RETRY.min((timeout - waited).to_duration()));
    Ok(())
}
