//! Parsers for the values in flags, directives and job files. Each error describes the expected format.

use std::collections::BTreeSet;

use jiff::{civil, tz::TimeZone};

use drigs_core::model::{
    Array, Backend, Bytes, ComputeCapability, IndexSet, JobSpec, Launcher, Layout, LostAfter,
    MilliCpus, Millis, Notice, Pull, RetryCause, Timestamp, text::whole_number,
};

pub type Parsed<T> = Result<T, String>;

/// A GPU request as `MODEL:VRAM:COUNT`, where each part is optional: `2`, `a100:2`, `A100:80GB:2`, `24GB`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gpus {
    pub count: Option<u32>,
    pub memory: Option<Bytes>,
    pub model: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    Count(u32),
    /// The job requests no fixed number of nodes. The scheduler may spread it over any nodes that have free GPUs and can reach each
    /// other.
    Any,
}

impl From<Nodes> for Layout {
    fn from(nodes: Nodes) -> Layout {
        match nodes {
            Nodes::Count(1) => Layout::Single,
            Nodes::Count(count) => Layout::Nodes(count),
            Nodes::Any => Layout::Anywhere,
        }
    }
}

/// How long a task with `on_disconnect: stop` keeps running after its worker loses contact with the controllers. It equals the
/// default heartbeat timeout, but does not follow changes to that setting.
const ONE_LEASE: Millis = Millis::from_secs(20);

pub fn text(text: &str) -> Parsed<String> {
    Ok(text.to_owned())
}

/// Converts the value of an on/off flag such as `--hold` to a boolean. When the flag is present, clap passes the text `true`.
pub fn switch(text: &str) -> Parsed<bool> {
    Ok(text == "true")
}

pub fn port(text: &str) -> Parsed<u16> {
    number_in(text, "a port", 1, u16::MAX.into()).map(|port| port as u16)
}

fn number_in(text: &str, noun: &str, min: u32, max: u32) -> Parsed<u32> {
    let number = whole_number(text).filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("`{text}` is not {noun} ({min} to {max})"))
}

pub fn count(text: &str) -> Parsed<u32> {
    check_limit(text, "a whole number", u32::MAX.into())?;
    whole_number(text).ok_or_else(|| format!("`{text}` is not a whole number of 0 or more"))
}

/// Names the limit `max` if `text` is a number that is too large even to be stored. Validation names it for smaller numbers.
fn check_limit(text: &str, noun: &str, max: u64) -> Parsed<()> {
    match text.trim().parse::<f64>() {
        Ok(number) if number.is_finite() && number > f64::from(u32::MAX) => {
            Err(format!("`{text}` is too large for {noun}; the limit is {max}"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

pub fn cpus(text: &str) -> Parsed<MilliCpus> {
    let error = || format!("`{text}` is not a number of CPUs (such as 4 or 0.5)");
    let cores: f64 = text.parse().map_err(|_| error())?;
    check_limit(text, "a number of CPUs", JobSpec::MAX_CPUS.0 / 1000)?;
    match (0.0..=f64::from(u32::MAX)).contains(&cores) {
        true => Ok(MilliCpus((cores * 1000.0).round() as u64)),
        false => Err(error()),
    }
}

/// Parses a memory size. As in Slurm, the default unit is MiB.
pub fn memory(text: &str) -> Parsed<Bytes> {
    Bytes::parse(text, Bytes::from_mib(1)).map_err(|error| error.to_string())
}

/// The number below which a size without a unit was probably meant in GiB.
const MAX_LIKELY_GIB: f64 = 500.0;

/// Returns a warning if `text`, the value of a `flag` that takes a [`memory`] size, probably lacks its unit.
pub fn missing_unit(flag: &str, text: &str) -> Option<String> {
    let number = text.trim().parse::<f64>().ok().filter(|it| *it > 0.0 && *it < MAX_LIKELY_GIB)?;
    Some(format!(
        "{flag} {number} has no unit, so it means {number} MiB; did you mean {number}G? Write {number}M to avoid this warning"
    ))
}

/// Parses a memory size in a job file, where a bare number means bytes. Rejects a small bare number such as `16`, because the
/// user probably forgot the unit.
pub fn memory_in_file(text: &str) -> Parsed<Bytes> {
    const MIN_BARE_BYTES: f64 = 1e6;
    match text.parse::<f64>() {
        Ok(number) if number > 0.0 && number < MIN_BARE_BYTES => {
            let unit = if number < MAX_LIKELY_GIB { 'G' } else { 'M' };
            Err(format!(
                "`{text}` has no unit, so it means {number} bytes; did you mean {number}{unit}?"
            ))
        }
        _ => bytes(text),
    }
}

/// Parses the value of a job file key that ends in `_bytes`: any number of bytes, or a size with a unit.
pub fn bytes(text: &str) -> Parsed<Bytes> {
    Bytes::parse(text, Bytes(1)).map_err(|error| error.to_string())
}

/// Parses a time limit. As in Slurm, the default unit is minutes.
pub fn time_limit(text: &str) -> Parsed<Millis> {
    Millis::parse(text, Millis::from_secs(60)).map_err(|error| error.to_string())
}

/// Parses a duration. The default unit is seconds.
pub fn seconds(text: &str) -> Parsed<Millis> {
    Millis::parse(text, Millis::from_secs(1)).map_err(|error| error.to_string())
}

/// Parses a non-zero duration. The default unit is seconds.
pub fn nonzero_seconds(text: &str) -> Parsed<Millis> {
    match seconds(text)? {
        Millis(0) => Err(format!("`{text}`: must be longer than 0, such as 10s")),
        length => Ok(length),
    }
}

pub fn gpus(text: &str) -> Parsed<Gpus> {
    let error = || format!("`{text}` is not a GPU request (such as 2, a100:2 or A100:80GB:2)");
    let mut gpus = Gpus::default();
    let words: Vec<&str> = text.split(':').collect();
    for (index, word) in words.iter().enumerate() {
        let last = index + 1 == words.len();
        if let (true, Ok(count)) = (last, word.parse()) {
            gpus.count = Some(count);
        } else if last && is_number(word) {
            return Err(format!("`{word}` is not a GPU count (a whole number up to 1024)"));
        } else if let (None, Some(memory)) = (gpus.memory, vram_size(word)) {
            gpus.memory = Some(memory);
        } else if index == 0 && !word.is_empty() && !word.starts_with(['-', '.']) {
            gpus.model = Some((*word).to_owned());
        } else {
            return Err(error());
        }
    }
    Ok(gpus)
}

/// Whether `word` looks like a number instead of a GPU model.
fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|it| it.is_ascii_digit() || matches!(it, b'.' | b','))
}

/// Parses a VRAM size. The unit is required, because a plain number in a GPU request is a count.
fn vram_size(word: &str) -> Option<Bytes> {
    let has_unit = word.ends_with(|c: char| c.is_ascii_alphabetic());
    has_unit.then(|| Bytes::parse(word, Bytes(1)).ok()).flatten()
}

pub fn compute_capability(text: &str) -> Parsed<ComputeCapability> {
    text.parse().map_err(|error: drigs_core::model::ParseUnitError| error.to_string())
}

pub fn nodes(text: &str) -> Parsed<Nodes> {
    check_limit(text, "a number of nodes", JobSpec::MAX_NODES.into())?;
    match text {
        "any" => Ok(Nodes::Any),
        _ => whole_number(text)
            .map(Nodes::Count)
            .ok_or_else(|| format!("`{text}` is not a number of nodes (such as 2) or `any`")),
    }
}

pub fn priority(text: &str) -> Parsed<u32> {
    number_in(text, "a priority", 0, JobSpec::MAX_PRIORITY)
}

/// Parses array indices such as `0-99`, `1,5,9` or `0-100:10`, with an optional concurrency limit such as `%4`.
pub fn array(text: &str) -> Parsed<Array> {
    let (indices, max) = match text.split_once('%') {
        Some((indices, max)) => (indices, Some(max)),
        None => (text, None),
    };
    let error = || format!("`{text}` is not an array of tasks (such as 0-99, 1,5,9 or 0-99%4)");
    for number in indices.split([',', '-', ':']) {
        check_limit(number, "a task index", u32::MAX.into()).map_err(|error| {
            format!("{error}, and an array has at most {} tasks", JobSpec::MAX_TASKS)
        })?;
    }
    check_limit(max.unwrap_or_default(), "a number of tasks", JobSpec::MAX_TASKS)?;
    let max_running = max.map(str::parse).transpose().map_err(|_| error())?;
    let (stepped, ranges) = (IndexSet::count_stepped(indices), JobSpec::MAX_RANGES);
    if stepped > IndexSet::MAX_STEPPED_IN_ARRAY {
        return Err(format!(
            "the array's indices form {stepped} separate ranges; the limit is {ranges} (0-9 is one range, 0-9:2 is five)"
        ));
    }
    let has_values = indices.contains(|c: char| c == '.' || c.is_alphabetic());
    let indices: IndexSet = indices.parse().map_err(|_| match has_values {
        true => {
            format!("{}; for values other than task indices, use --sweep NAME=VALUE,VALUE", error())
        }
        false => error(),
    })?;
    if indices.is_empty() {
        return Err(error());
    }
    Ok(Array { indices, max_running })
}

/// Parses the maximum number of array tasks that run concurrently.
pub fn max_running(text: &str) -> Parsed<u32> {
    number_in(text, "a number of tasks", 1, JobSpec::MAX_TASKS as u32)
}

/// Parses a factor such as `1.5` into a percentage.
pub fn factor(text: &str) -> Parsed<u32> {
    match text.parse::<f64>() {
        Ok(factor) if (1.01..=100.0).contains(&factor) => Ok((factor * 100.0).round() as u32),
        _ => Err(format!("`{text}` is not a factor above 1 (such as 1.5)")),
    }
}

/// Parses a list of retry conditions such as `failure,oom,exit:75`.
pub fn retry_causes(text: &str) -> Parsed<BTreeSet<RetryCause>> {
    text.split(',').map(|word| retry_cause(word.trim())).collect()
}

fn retry_cause(word: &str) -> Parsed<RetryCause> {
    if let Some(code) = word.strip_prefix("exit:") {
        return match code.parse() {
            Ok(code) if (1..=255).contains(&code) => Ok(RetryCause::ExitCode(code)),
            _ => Err(format!("`{code}` in `{word}` is not an exit code from 1 to 255")),
        };
    }
    match word.to_ascii_lowercase().replace('_', "-").as_str() {
        "failure" => Ok(RetryCause::Failure),
        "signal" => Ok(RetryCause::Signal),
        "oom" | "out-of-memory" => Ok(RetryCause::OutOfMemory),
        "host-oom" => Ok(RetryCause::OutOfMemoryHost),
        "vram-oom" => Ok(RetryCause::OutOfMemoryGpu),
        "vram-limit" => Ok(RetryCause::VramLimit),
        "timeout" => Ok(RetryCause::Timeout),
        "start-failed" => Ok(RetryCause::StartFailed),
        _ => Err(format!(
            "`{word}` is not a retry condition: failure, signal, oom, host-oom, vram-oom, vram-limit, timeout, start-failed or exit:CODE"
        )),
    }
}

/// Parses a signal number, or a signal name with or without `SIG`. The numbers are those of Linux, where jobs run; macOS has others.
pub fn signal(text: &str) -> Parsed<i32> {
    const NAMES: [(&str, i32); 12] = [
        ("HUP", 1),
        ("INT", 2),
        ("QUIT", 3),
        ("ABRT", 6),
        ("KILL", 9),
        ("USR1", 10),
        ("USR2", 12),
        ("ALRM", 14),
        ("TERM", 15),
        ("CONT", 18),
        ("STOP", 19),
        ("WINCH", 28),
    ];
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let named = NAMES.iter().find(|(known, _)| *known == name).map(|(_, number)| *number);
    named
        .or_else(|| name.parse().ok().filter(|number| (1..=64).contains(number)))
        .ok_or_else(|| format!("`{text}` is not a signal (such as TERM, USR1 or 15)"))
}

/// Parses a checkpoint signal such as `USR1@2m`, meaning SIGUSR1 two minutes before the job is stopped. As in Slurm, a bare time
/// is in seconds, and the default is 60.
pub fn checkpoint_signal(text: &str) -> Parsed<Notice> {
    let (name, before) = text.split_once('@').unwrap_or((text, "60"));
    Ok(Notice { signal: signal(name)?, before: nonzero_seconds(before)? })
}

pub fn lost_after(text: &str) -> Parsed<LostAfter> {
    if text == "keep" {
        return Ok(LostAfter::Keep);
    }
    seconds(text)
        .map(LostAfter::After)
        .map_err(|_| format!("`{text}` is not a duration (such as 5m or 1h) or `keep`"))
}

pub fn on_disconnect(text: &str) -> Parsed<LostAfter> {
    match text {
        "stop" => Ok(LostAfter::After(ONE_LEASE)),
        "keep" => Ok(LostAfter::Keep),
        _ => Err(format!("`{text}` is neither `stop` nor `keep`")),
    }
}

pub fn world_size(text: &str) -> Parsed<u32> {
    number_in(text, "a world size", 1, 65_536)
}

pub fn launcher(text: &str) -> Parsed<Launcher> {
    Launcher::from_name(&text.to_ascii_lowercase())
        .ok_or_else(|| format!("`{text}` is not a launcher: drigs, torchrun or command"))
}

pub fn backend(text: &str) -> Parsed<Backend> {
    match text.to_ascii_lowercase().as_str() {
        "native" => Ok(Backend::Native),
        "docker" => Ok(Backend::Docker),
        "distributed" | "pytorch" => Ok(Backend::Distributed),
        _ => Err(format!("`{text}` is not a backend: native, docker or distributed")),
    }
}

/// Parses `NAME=VALUE`.
pub fn pair(text: &str) -> Parsed<(String, String)> {
    match text.split_once('=') {
        Some(("", _)) => Err(format!("`{text}` has no name before its `=`")),
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err(format!("`{text}` is not NAME=VALUE")),
    }
}

/// Parses a bind mount written as `HOST:CONTAINER`.
pub fn volume(text: &str) -> Parsed<(String, String)> {
    match text.split_once(':') {
        Some((host, inside)) if !host.is_empty() && !inside.is_empty() => {
            Ok((host.to_owned(), inside.to_owned()))
        }
        _ => Err(format!("`{text}` is not HOST-PATH:CONTAINER-PATH")),
    }
}

pub fn pull(text: &str) -> Parsed<Pull> {
    Pull::from_name(&text.to_ascii_lowercase())
        .ok_or_else(|| format!("`{text}` is not a pull policy: missing, always or never"))
}

/// Parses a ulimit in Docker's `NAME=LIMIT` format.
pub fn ulimit(text: &str) -> Parsed<(String, i64)> {
    let parts = text.split_once('=').and_then(|(name, limit)| Some((name, limit.parse().ok()?)));
    let named = parts.filter(|(name, _): &(&str, i64)| !name.is_empty());
    named
        .map(|(name, limit)| (name.to_owned(), limit))
        .ok_or_else(|| format!("`{text}` is not NAME=LIMIT, such as memlock=-1"))
}

/// A job's begin time as the user wrote it. [`Begin::at`] resolves it to a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    In(Millis),
    At(Timestamp),
    Local(civil::DateTime),
    /// The job may begin the next time that the local clock shows this time of day.
    Next(civil::Time),
}

/// Parses a begin time: `now+1h`, `16:00`, `2026-01-31`, `2026-01-31T16:00`, or a time with a UTC offset.
pub fn begin(text: &str) -> Parsed<Begin> {
    let error = || {
        format!(
            "`{text}` is not a time (such as now+1h, 16:00, 2026-01-31T16:00 or 2026-01-31T16:00Z)"
        )
    };
    if let Some(rest) = text.strip_prefix("now") {
        return match rest.strip_prefix('+') {
            Some(length) => seconds(length.trim()).map(Begin::In).map_err(|_| error()),
            None if rest.is_empty() => Ok(Begin::In(Millis(0))),
            None => Err(error()),
        };
    }
    if let Ok(instant) = text.parse::<jiff::Timestamp>() {
        return u64::try_from(instant.as_millisecond())
            .map(|millis| Begin::At(Timestamp(millis)))
            .map_err(|_| error());
    }
    if let Ok(moment) = text.parse::<civil::DateTime>() {
        return Ok(Begin::Local(moment));
    }
    time_of_day(text).map(Begin::Next).ok_or_else(error)
}

/// Parses a time of day such as `16:00` or `9:00`.
fn time_of_day(text: &str) -> Option<civil::Time> {
    let text = if text.find(':') == Some(1) { format!("0{text}") } else { text.to_owned() };
    text.parse().ok()
}

/// Parses a time in the past: an age (`30d`), the latest occurrence of a time of day (`09:00`), a date, or a timestamp.
///
/// # Errors
/// The format is invalid.
pub fn past_time(text: &str, now: Timestamp, zone: &TimeZone) -> Parsed<Timestamp> {
    let error =
        || format!("`{text}` is not a duration (30d), time of day (09:00) or date (2026-01-31)");
    if text.parse::<f64>().is_ok() {
        return Err(error());
    }
    // Here `09:00` is a time of day, although it means nine minutes in a time limit.
    if text.split_once(':').is_some_and(|(hours, _)| hours.bytes().all(|it| it.is_ascii_digit())) {
        return last_occurrence(time_of_day(text).ok_or_else(error)?, now, zone);
    }
    if let Ok(length) = Millis::parse(text, Millis::from_hours(24)) {
        return Ok(Timestamp(now.0.saturating_sub(length.0)));
    }
    match begin(text) {
        Ok(begin @ (Begin::At(_) | Begin::Local(_))) => begin.at(now, zone),
        Ok(Begin::In(_) | Begin::Next(_)) | Err(_) => Err(error()),
    }
}

/// Returns the most recent occurrence of a local time of day.
fn last_occurrence(time: civil::Time, now: Timestamp, zone: &TimeZone) -> Parsed<Timestamp> {
    let zoned = zoned(now, zone)?;
    let day = match time <= zoned.time() {
        true => zoned.date(),
        false => zoned.date().yesterday().map_err(out_of_range)?,
    };
    Begin::Local(day.to_datetime(time)).at(now, zone)
}

fn zoned(now: Timestamp, zone: &TimeZone) -> Parsed<jiff::ZonedDateTime> {
    let now = jiff::Timestamp::from_millisecond(now.0 as i64).map_err(out_of_range)?;
    Ok(now.to_zoned_datetime(zone.clone()))
}

fn out_of_range(_: jiff::Error) -> String {
    String::from("the given date or time is too far in the past or future")
}

impl Begin {
    /// Converts a job's requested start time, such as `now+1h` or `16:00`, to an absolute timestamp.
    ///
    /// # Errors
    /// The time does not exist or is before 1970.
    pub fn at(self, now: Timestamp, zone: &TimeZone) -> Parsed<Timestamp> {
        match self {
            Begin::In(length) => Ok(now + length),
            Begin::At(at) => Ok(at),
            Begin::Local(moment) => {
                let zoned = moment.to_zoned_datetime(zone.clone()).map_err(out_of_range)?;
                u64::try_from(zoned.timestamp().as_millisecond())
                    .map(Timestamp)
                    .map_err(|_| String::from("the time is before 1970"))
            }
            Begin::Next(time) => {
                let zoned = zoned(now, zone)?;
                let day = match time > zoned.time() {
                    true => zoned.date(),
                    false => zoned.date().tomorrow().map_err(out_of_range)?,
                };
                Begin::Local(day.to_datetime(time)).at(now, zone)
            }
        }
    }
}
