//! Parses the events of `--notify`.

use std::collections::BTreeSet;

use crate::spec::value::Parsed;
use drigs_core::model::NotifyEvent;

/// Parses a list of events such as `end,time-limit`. `all` stands for every event, and `none` for no event.
pub fn events(text: &str) -> Parsed<BTreeSet<NotifyEvent>> {
    let mut events = BTreeSet::new();
    for word in text.split(',').map(str::trim) {
        match word.to_ascii_lowercase().as_str() {
            "all" => events.extend(NotifyEvent::ALL),
            "none" => {}
            name => events.extend([NotifyEvent::from_name(name).ok_or_else(|| {
                format!("the notification event `{word}` is not one of start, end, fail, time-limit, all, none")
            })?]),
        }
    }
    Ok(events)
}
