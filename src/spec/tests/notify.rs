//! Tests of the flags, job file keys and `#SBATCH` options for notifications.

use expect_test::expect;

use super::{file, flags, script};

#[test]
fn events_and_targets() {
    flags("--notify Fail,time-limit --notify-to chat --notify-to ann@example.org", expect![[""]]);
    flags("--notify none --notify-to chat", expect![[""]]);
    file("execution: {entrypoint: [ls]}\nnotify: all\nnotify_to: chat", expect![[""]]);
    file("execution: {entrypoint: [ls]}\nnotify: [start, end]", expect![[""]]);
}

#[test]
fn invalid_events_and_targets() {
    flags("--notify finish", expect![[""]]);
    flags("--notify-to chat", expect![[""]]);
    flags("--notify end --notify-to https://hooks.example.org/T0KEN", expect![[""]]);
    flags("--notify end --notify-to 'a@example.org\r\nBcc: e@example.org'", expect![[""]]);
    file(
        "execution: {entrypoint: [ls]}\nnotify: end\nnotify_to: [a, b, c, d, e, f, g, h, i]",
        expect![[""]],
    );
}

#[test]
fn slurm_mail_options_never_fail_a_script() {
    script(
        "#SBATCH --mail-type=begin,TIME_LIMIT_80,REQUEUE --mail-user=a@example.org,bob\nls",
        expect![[""]],
    );
    script("#SBATCH --mail-user=a@example.org\nls", expect![[""]]);
}
