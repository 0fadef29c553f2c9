//! Times, durations and sizes as Slurm's commands print and read them.

use std::sync::LazyLock;

use jiff::{civil, tz::TimeZone};

use crate::slurm::context::variable;
use drigs_client::spec::{self, Begin};
use drigs_core::model::{Bytes, Millis, Timestamp};

pub static ZONE: LazyLock<TimeZone> = LazyLock::new(TimeZone::system);
static TIME_FORMAT: LazyLock<String> = LazyLock::new(|| {
    let custom = variable("SLURM_TIME_FORMAT").filter(|format| format.contains('%'));
    custom.unwrap_or_else(|| String::from("%Y-%m-%dT%H:%M:%S"))
});
const UNITS: [char; 5] = ['K', 'M', 'G', 'T', 'P'];

/// The unit in which sizes are printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unit {
    /// Prints a size in the largest unit that gives a whole number or one ending in `.5`, such as `2G` or `1.5G`.
    #[default]
    Exact,
    /// Prints a size without conversion, as `--noconvert` does: MiB for requested memory, and KiB for measured memory.
    Unconverted,
    /// Prints every size in this unit: `K`, `M`, `G`, `T` or `P`.
    Fixed(char),
}

impl Unit {
    pub fn parse(text: &str) -> Result<Unit, String> {
        let unit = UNITS.into_iter().find(|unit| text.eq_ignore_ascii_case(&unit.to_string()));
        unit.map(Unit::Fixed).ok_or_else(|| String::from("the units are K, M, G, T and P"))
    }

    /// Formats a size that Slurm stores in mebibytes, such as a job's memory.
    pub fn mebibytes(self, size: Bytes) -> String {
        self.format(size.0 >> 20, 1)
    }

    /// Formats a size that Slurm stores in kibibytes, such as a measured peak.
    pub fn kibibytes(self, size: Bytes) -> String {
        self.format(size.0 >> 10, 0)
    }

    fn format(self, count: u64, mut unit: usize) -> String {
        let mut count = count as f64;
        if count == 0.0 {
            return String::from("0");
        }
        if let Unit::Fixed(name) = self {
            let fixed = UNITS.iter().position(|unit| *unit == name).unwrap_or(unit);
            (count, unit) = (count * 1024f64.powi(unit as i32 - fixed as i32), fixed);
        }
        while self == Unit::Exact && count >= 1024.0 && count % 512.0 == 0.0 && unit < 4 {
            (count, unit) = (count / 1024.0, unit + 1);
        }
        let decimals = if count.fract() == 0.0 { 0 } else { 2 };
        format!("{count:.decimals$}{}", UNITS[unit])
    }
}

/// Formats a duration like `5:00`, `1:30:00` or `2-00:00:00`.
pub fn short_duration(duration: Millis) -> String {
    match duration.0 / 1000 {
        seconds @ ..3600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        seconds @ ..86_400 => {
            format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
        }
        _ => long_duration(duration),
    }
}

/// Formats a duration like `00:05:00` or `2-00:00:00`.
pub fn long_duration(duration: Millis) -> String {
    let seconds = duration.0 / 1000;
    let time = format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    if seconds < 86_400 { time } else { format!("{}-{time}", seconds / 86_400) }
}

/// Formats measured CPU time, which has milliseconds below one hour: `01:02.500`.
pub fn cpu_time(Millis(time): Millis) -> String {
    match time {
        1..3_600_000 => format!("{:02}:{:02}.{:03}", time / 60_000, time / 1000 % 60, time % 1000),
        _ => long_duration(Millis(time)),
    }
}

/// Formats a local time in the format of `SLURM_TIME_FORMAT`, or returns `missing`.
pub fn time(at: Option<Timestamp>, missing: &str) -> String {
    at.and_then(|at| strftime(at, &TIME_FORMAT)).unwrap_or_else(|| missing.to_owned())
}

/// Returns the date and time line that Slurm's commands print above a `--long` or `--iterate` report.
pub fn date_line(now: Timestamp) -> String {
    strftime(now, "%a %b %d %H:%M:%S %Y\n").unwrap_or_default()
}

/// Parses a time of `sacct`: `now-2days`, `today`, `14:30`, `01/31`, `013126-14:30` or `2026-01-31T14:30`. A time without a date is
/// today's.
pub fn parse_time(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    let lower = text.to_ascii_lowercase();
    if let Some(offset) = lower.strip_prefix("now") {
        return match offset.split_at_checked(1) {
            None => offset.is_empty().then_some(now),
            Some(("+", length)) => Some(now + offset_length(length)?),
            Some(("-", length)) => Some(Timestamp(now.0.saturating_sub(offset_length(length)?.0))),
            Some(_) => None,
        };
    }
    let today = zoned(now, zone)?.date();
    let local = match lower.as_str() {
        "today" | "midnight" => today.at(0, 0, 0, 0),
        "yesterday" => today.yesterday().ok()?.at(0, 0, 0, 0),
        "tomorrow" => today.tomorrow().ok()?.at(0, 0, 0, 0),
        "noon" => today.at(12, 0, 0, 0),
        // Slurm also accepts `-` between the date and the time, which TorchX uses.
        _ if text.find('-') == Some(4) && text.get(10..11) == Some("-") => {
            format!("{}T{}", &text[..10], &text[11..]).parse().ok()?
        }
        _ if text.find('-') == Some(4) && text.matches('-').count() > 1 => text.parse().ok()?,
        _ => match lower.split_once('-') {
            Some((date, time)) => us_date(date, today)?.to_datetime(time_of_day(time)?),
            None if text.contains(':') => today.to_datetime(time_of_day(&lower)?),
            None => us_date(text, today)?.at(0, 0, 0, 0),
        },
    };
    // The conversion fails for times before 1970, which are before all jobs.
    Begin::Local(local).at(now, zone).ok().or((local.year() <= 1970).then_some(Timestamp(0)))
}

fn zoned(at: Timestamp, zone: &TimeZone) -> Option<jiff::ZonedDateTime> {
    let at = jiff::Timestamp::from_millisecond(at.0.try_into().ok()?).ok()?;
    Some(at.to_zoned_datetime(zone.clone()))
}

fn strftime(at: Timestamp, format: &str) -> Option<String> {
    jiff::fmt::strtime::format(format, &zoned(at, &ZONE)?).ok()
}

/// Parses `90`, `2days` or `1week`. The default unit is seconds.
fn offset_length(text: &str) -> Option<Millis> {
    match text.trim_end_matches('s').strip_suffix("week") {
        Some(weeks) => weeks.parse::<u64>().ok()?.checked_mul(7 * 86_400_000).map(Millis),
        None => spec::seconds(text).ok(),
    }
}

/// Parses `MMDD[YY]`, in which `/` or `.` can separate the parts.
fn us_date(text: &str, today: civil::Date) -> Option<civil::Date> {
    let digits = text.replace(['/', '.'], "");
    let part = |at: usize| digits.get(at..at + 2)?.parse::<i8>().ok();
    let year = match digits.len() {
        4 => today.year(),
        6 => 2000 + i16::from(part(4)?),
        _ => return None,
    };
    civil::Date::new(year, part(0)?, part(2)?).ok()
}

/// Parses `HH:MM[:SS][am|pm]`.
fn time_of_day(text: &str) -> Option<civil::Time> {
    let clock = text.strip_suffix("am").or(text.strip_suffix("pm")).unwrap_or(text);
    let parts: Vec<i8> =
        clock.split(':').map(|it| it.trim().parse().ok()).collect::<Option<_>>()?;
    let (hour, minute, second) = match parts[..] {
        [hour, minute] => (hour, minute, 0),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let hour = match &text[clock.len()..] {
        "" => hour,
        _ if !(1..=12).contains(&hour) => return None,
        "am" => hour % 12,
        _ => hour % 12 + 12,
    };
    civil::Time::new(hour, minute, second, 0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_are_printed_as_by_slurm() {
        let durations = [0, 300, 5400, 93_600].map(Millis::from_secs);
        assert_eq!(durations.map(short_duration), ["0:00", "5:00", "1:30:00", "1-02:00:00"]);
        assert_eq!(
            durations.map(long_duration),
            ["00:00:00", "00:05:00", "01:30:00", "1-02:00:00"]
        );
        assert_eq!([0, 62_500].map(Millis).map(cpu_time), ["00:00:00", "01:02.500"]);
        let sizes = [0, 1500, 1536, 2048].map(Bytes::from_mib);
        assert_eq!(sizes.map(|it| Unit::Exact.mebibytes(it)), ["0", "1500M", "1.50G", "2G"]);
        assert_eq!(Unit::Unconverted.kibibytes(sizes[3]), "2097152K");
        assert_eq!(Unit::Fixed('G').mebibytes(sizes[1]), "1.46G");
    }

    #[test]
    fn sacct_times_are_parsed() {
        let millis = |text: &str| text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64;
        let parse = |text| parse_time(text, Timestamp(millis("2026-03-10T15:00Z")), &TimeZone::UTC);
        for (text, expected) in [
            ("now", "2026-03-10T15:00Z"),
            ("now-2days", "2026-03-08T15:00Z"),
            ("now-1week", "2026-03-03T15:00Z"),
            ("now+60", "2026-03-10T15:01Z"),
            ("today", "2026-03-10T00:00Z"),
            ("4:30PM", "2026-03-10T16:30Z"),
            ("0131", "2026-01-31T00:00Z"),
            ("01/31/25-14:30", "2025-01-31T14:30Z"),
            ("0131-14:30", "2026-01-31T14:30Z"),
            ("2026-01-31", "2026-01-31T00:00Z"),
            ("2026-01-31T16:00", "2026-01-31T16:00Z"),
            ("1900-01-01", "1970-01-01T00:00Z"),
        ] {
            assert_eq!(parse(text), Some(Timestamp(millis(expected))), "{text}");
        }
        for text in ["", "bad", "now*2", "nowé", "25:00", "13:00pm", "1332", "2026-02-30"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
