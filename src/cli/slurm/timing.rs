//! Parses the options that say when a job starts and stops: `--time`, `--begin`, `--signal` and `--dependency`.

use std::collections::BTreeSet;

use crate::Failure;
use crate::slurm::ids::JobRef;
use crate::slurm::options::{Opt, Options};
use drigs_client::api::{Api, Consistency, ErrorKind, JobFilter};
use drigs_client::spec::{self, Begin};
use drigs_core::model::{Dependencies, JobId, JobSpec, Millis, Notice};

const MINUTE: Millis = Millis::from_secs(60);

/// Parses a time limit, which is rounded up to whole minutes as in Slurm. Returns `None` for no limit.
pub fn time_limit(text: &str) -> Result<Option<Millis>, String> {
    if ["-1", "infinite", "unlimited"].contains(&text.to_ascii_lowercase().as_str()) {
        return Ok(None);
    }
    let limit = Millis::parse(text, MINUTE)
        .map_err(|_| format!("`{text}` is not a time limit (such as 30, 1:30:00 or 2-12)"))?;
    Ok((limit.0 > 0).then(|| Millis(limit.0.next_multiple_of(MINUTE.0))))
}

/// Parses a begin time, such as `now+1hour`, `16:00`, `4pm`, `midnight` or `2026-01-31T16:00`.
pub fn begin(text: &str) -> Result<Begin, String> {
    let lower = text.to_ascii_lowercase();
    let weeks = || {
        let count = lower.strip_prefix("now+")?.trim_end_matches('s').strip_suffix("week")?;
        Some(format!("now+{}days", count.parse::<u32>().ok()?.checked_mul(7)?))
    };
    let twelve_hour_clock = || {
        let offset = if lower.ends_with("pm") { 12 } else { 0 };
        let time = lower.strip_suffix("am").or(lower.strip_suffix("pm"))?.trim_end();
        let (hour, rest) = time.split_once(':').unwrap_or((time, "00"));
        let hour = hour.parse::<u32>().ok().filter(|hour| (1..=12).contains(hour))?;
        Some(format!("{:02}:{rest}", hour % 12 + offset))
    };
    match lower.as_str() {
        "today" => spec::begin("now"),
        "midnight" | "tomorrow" => spec::begin("00:00"),
        "noon" => spec::begin("12:00"),
        "fika" => spec::begin("15:00"),
        "teatime" => spec::begin("16:00"),
        _ => spec::begin(&weeks().or_else(twelve_hour_clock).unwrap_or_else(|| text.to_owned())),
    }
}

/// Parses `[B:]SIGNAL[@SECONDS]`. Also returns whether `B:` directs the signal to the script instead of its steps.
pub fn signal(text: &str) -> Result<(Notice, bool), String> {
    let (flags, rest) = text.split_once(':').unwrap_or(("", text));
    if !flags.chars().all(|flag| "BRbr".contains(flag)) {
        return Err(format!("`{text}` is not [B:]SIGNAL[@SECONDS], such as B:USR1@60"));
    }
    let (name, before) = rest.split_once('@').unwrap_or((rest, "60"));
    let before = Millis(spec::seconds(before)?.0.max(1000));
    Ok((Notice { signal: spec::signal(name)?, before }, flags.contains(['B', 'b'])))
}

/// Makes a signal's lead time shorter than the time limit. Slurm sends a signal that is due before the job's start within 30
/// seconds of the start, which gives the program time to install its handler.
pub fn fit_signal(notice: &mut Notice, limit: Millis) {
    if notice.before >= limit {
        notice.before = Millis(limit.0 - (limit.0 / 2).min(30_000));
    }
}

/// Reads `--dependency`. A number that identifies one task of an array is looked up in the cluster.
pub async fn dependencies(
    api: &dyn Api,
    options: &Options,
) -> Result<Option<Dependencies>, Failure> {
    let Some(items) = options.parse(Opt::Dependency, split_dependencies)? else { return Ok(None) };
    let ids: Vec<JobId> = items.iter().filter_map(|(_, job)| Some(job.as_ref()?.number)).collect();
    let mut jobs = BTreeSet::new();
    if !ids.is_empty() {
        let filter = JobFilter { limit: ids.len() as u32, ids, ..JobFilter::default() };
        match api.jobs(filter, Consistency::Linearizable).await {
            Ok(page) => jobs.extend(page.jobs.into_iter().map(|job| job.job_id)),
            Err(error) if error.kind == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    let mut parts = BTreeSet::new();
    for (kind, job) in items {
        let Some(mut job) = job else {
            parts.insert(kind);
            continue;
        };
        if !jobs.contains(&job.number) {
            match job.resolve(api).await {
                Ok(found) => (job.number, job.indices) = (found.job.job.job_id, found.indices),
                // The controller knows the outcome of jobs that it no longer lists, and refuses other ids.
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        match &job.indices {
            Some(indices) => {
                parts.extend(indices.iter().map(|it| format!("{kind}:{}.{it}", job.number)))
            }
            None => parts.extend([format!("{kind}:{}", job.number)]),
        }
    }
    let all = spec::dependencies(&Vec::from_iter(parts).join(","));
    all.map(Some).map_err(|message| options.invalid(Opt::Dependency, message))
}

/// Splits a dependency list into pairs of a type, such as `afterok`, and a job. `singleton` has no job.
fn split_dependencies(text: &str) -> Result<Vec<(String, Option<JobRef>)>, String> {
    if text.contains('?') {
        return Err(String::from(
            "`?` (any of the dependencies) is not supported: use `,` to wait for all of them",
        ));
    }
    if text.contains('+') {
        return Err(String::from(
            "a delay such as `after:12+5` is not supported: use --begin, or sleep in the script",
        ));
    }
    let mut items = Vec::new();
    for part in super::hostlist::entries(text) {
        let (kind, ids) = match part.split_once(':') {
            None if part == "singleton" => {
                items.push((part.to_owned(), None));
                continue;
            }
            None => ("afterany", part),
            Some(("afterburstbuffer", ids)) => ("afterany", ids),
            Some(split) => split,
        };
        if !["after", "afterany", "aftercorr", "afternotok", "afterok"].contains(&kind) {
            return Err(format!(
                "the dependency type `{kind}` is not one of after, afterany, aftercorr, afternotok, afterok and singleton"
            ));
        }
        for id in ids.split(':') {
            let job = id.parse::<JobRef>().ok().filter(|job| job.step.is_none());
            let job = job.ok_or_else(|| {
                format!("`{id}` in `{part}` is not a job id (such as 12 or 12_3)")
            })?;
            items.push((kind.to_owned(), Some(job)));
        }
    }
    let count = |job: &JobRef| job.indices.as_ref().map_or(1, |indices| indices.len());
    match items.iter().map(|(_, job)| job.as_ref().map_or(1, count)).sum::<u64>() {
        0 => Err(format!("`{text}` is not a dependency (such as afterok:12)")),
        total if total > JobSpec::MAX_DEPENDENCIES as u64 => {
            Err(format!("{total} dependencies exceed the limit of {}", JobSpec::MAX_DEPENDENCIES))
        }
        _ => Ok(items),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_are_whole_minutes() {
        let minutes = |text| time_limit(text).unwrap().map(|limit| limit.0 / MINUTE.0);
        let limits = ["5", "90:30", "1:30:00", "2-12", "0", "0-00:00:00", "UNLIMITED"].map(minutes);
        assert_eq!(limits, [Some(5), Some(91), Some(90), Some(3600), None, None, None]);
        assert!(time_limit("soon").is_err());
    }

    #[test]
    fn begin_times_have_slurms_spellings() {
        for (text, same) in [
            ("4pm", "16:00"),
            ("12:30AM", "00:30"),
            ("Noon", "12:00"),
            ("now+2weeks", "now+14d"),
            ("now+1hour", "now+3600"),
        ] {
            assert_eq!(begin(text).unwrap(), spec::begin(same).unwrap(), "{text}");
        }
    }

    #[test]
    fn a_signal_that_is_due_before_the_start_is_delayed() {
        let (mut notice, to_script) = signal("USR2@90").unwrap();
        fit_signal(&mut notice, MINUTE);
        assert_eq!(
            (notice.signal, notice.before, to_script),
            (libc::SIGUSR2, Millis(30_000), false)
        );
        assert_eq!(signal("B:10"), Ok((Notice { signal: 10, before: MINUTE }, true)));
    }

    #[test]
    fn unsupported_dependencies_are_refused() {
        for text in
            ["afterok:1?afterok:2", "after:1+5", "before:1", "afterok:", "1.0", "1_[0-5000]", ","]
        {
            assert!(split_dependencies(text).is_err(), "{text}");
        }
        assert_eq!(split_dependencies("afterok:1:2_3,4,singleton").unwrap().len(), 4);
    }
}
