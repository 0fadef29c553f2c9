use expect_test::expect;

use super::context;
use crate::spec::past_time;

#[test]
fn parses_past_times() {
    let zone = jiff::tz::TimeZone::fixed(jiff::tz::offset(2));
    let mut output = String::new();
    // The local time is 14:00.
    for text in [
        "30m",
        "09:00",
        "9:00",
        "14:00",
        "14:01",
        "23:59:30",
        "25:00",
        "09:60",
        "1-02:00",
        "12",
        "2026-01-31",
    ] {
        let shown = match past_time(text, context().now, &zone) {
            Ok(at) => jiff::Timestamp::from_millisecond(at.0 as i64).unwrap().to_string(),
            Err(error) => error,
        };
        output += &format!("{text}: {shown}\n");
    }
    expect![[r#"
        30m: 2026-01-31T11:30:00Z
        09:00: 2026-01-31T07:00:00Z
        9:00: 2026-01-31T07:00:00Z
        14:00: 2026-01-31T12:00:00Z
        14:01: 2026-01-30T12:01:00Z
        23:59:30: 2026-01-30T21:59:30Z
        25:00: `25:00` is not a duration (30d), time of day (09:00) or date (2026-01-31)
        09:60: `09:60` is not a duration (30d), time of day (09:00) or date (2026-01-31)
        1-02:00: 2026-01-30T10:00:00Z
        12: `12` is not a duration (30d), time of day (09:00) or date (2026-01-31)
        2026-01-31: 2026-01-30T22:00:00Z
    "#]]
    .assert_eq(&output);
}
