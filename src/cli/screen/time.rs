//! Short timestamps for tables.

use jiff::tz::TimeZone;

use drigs_core::model::Timestamp;

/// Formats a timestamp for a table. Omits the date if it is today, and the year if it is the current one.
pub fn short(at: Timestamp, now: Timestamp, zone: &TimeZone) -> String {
    let local = |at: Timestamp| {
        let millis = i64::try_from(at.0).ok()?;
        Some(jiff::Timestamp::from_millisecond(millis).ok()?.to_zoned_datetime(zone.clone()))
    };
    let (Some(at), Some(now)) = (local(at), local(now)) else { return String::from("?") };
    let form = if at.date() == now.date() {
        "%H:%M:%S"
    } else if at.year() == now.year() {
        "%b %d %H:%M"
    } else {
        "%Y-%m-%d %H:%M"
    };
    at.strftime(form).to_string()
}
