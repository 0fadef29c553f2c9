//! Oversized input is refused with a short message that names the limit.

use crate::spec::{SubmitContext, read_file, read_script};
use drigs_core::model::Timestamp;

fn refusal(text: &str) -> String {
    let time_zone = jiff::tz::TimeZone::UTC;
    let context = SubmitContext { now: Timestamp(0), time_zone, directory: None };
    let draft = match text.starts_with('#') {
        true => read_script("job", text, &[], &|_| None).map(|script| script.draft),
        false if text.starts_with("execution") => read_file("job", text),
        false => read_file("job", &format!("{text}\nexecution: {{entrypoint: x}}")),
    };
    draft.and_then(|draft| draft.finish(&context)).map(drop).unwrap_err().to_string()
}

#[test]
fn each_expansion_is_bounded() {
    let long = "a".repeat(100_000);
    let stepped =
        (0..30_u32).map(|it| format!("{}-{}:2", it * 2_000_000, it * 2_000_000 + 1_999_998));
    for (text, expected) in [
        (format!("array: {}", Vec::from_iter(stepped).join(",")), "form 30000000 separate ranges"),
        (format!("exclude: {long}[1-1000]"), "is not a list of at most 1000 workers"),
        (format!("exclude: [{}]", "'a[1-1000]',".repeat(5000)), "expands to more than 50000 items"),
        (format!("x-a: &a {long}\nx-b: [{}]", "*a,".repeat(5000)), "too many YAML aliases"),
        (format!("x-a: [{}]", "1,".repeat(50_000)), "more than 50000 values"),
        (format!("? {long}\n: 1"), "unknown key"),
        (
            format!(
                "execution: {{entrypoint: ['{}']}}\nsweep: {{a: [x, {long:.60000}]}}",
                "{a}".repeat(40_000)
            ),
            "with the longest values",
        ),
        ("#DRIGS -x a[1-1000]\n".repeat(700), "more than 2000 words"),
    ] {
        let message = refusal(&text);
        assert!(message.contains(expected) && message.len() < 1000, "{message:.2000}");
    }
}

#[test]
fn no_field_escapes_the_size_limit() {
    let long = "a".repeat(900_000);
    let distributed = |setting: String| format!("distribution: {{world_size: 2, {setting}}}");
    for (text, expected) in [
        (distributed(format!("master_addr: {long}")), "`master_addr` is 900000 bytes long"),
        (distributed(String::from("master_addr: a b")), "give a host name or IP address"),
        (distributed(format!("mode: {long}")), "exceeds the limit of 200"),
        (format!("checkpoint: {{checkpoint_dir: /{long}}}"), "the limit is 4095"),
        (format!("labels: {{a: {long}}}\nexclude: {long:.196}[1-1000]"), "exceeds the limit of 1M"),
        (
            format!(
                "x-a: &a {long}\nruntime: {{container: a, ulimits: {{? *a : 1}}}}\nexclude: {long:.196}[1-1000]"
            ),
            "exceeds the limit of 1M",
        ),
    ] {
        let message = refusal(&text);
        assert!(message.contains(expected) && message.len() < 1000, "{message:.2000}");
    }
}
