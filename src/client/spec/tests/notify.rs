//! Tests of the flags, job file keys and `#SBATCH` options for notifications.

use expect_test::expect;

use super::{file, flags};
use crate::spec::sbatch::{Opt, getopt::Setting};
use crate::spec::{Span, read_mail_option};

#[test]
fn events_and_targets() {
    flags(
        "--notify Fail,time-limit --notify-to chat --notify-to ann@example.org",
        expect![[r#"
        name = "true"
        notify = {"on":["fail","time-limit"],"to":["ann@example.org","chat"]}
    "#]],
    );
    flags(
        "--notify none --notify-to chat",
        expect![[r#"
        name = "true"
    "#]],
    );
    file(
        "execution: {entrypoint: [ls]}\nnotify: all\nnotify_to: chat",
        expect![[r#"
        command = ["ls"]
        name = "ls"
        notify = {"on":["start","end","fail","time-limit"],"to":["chat"]}
    "#]],
    );
    file(
        "execution: {entrypoint: [ls]}\nnotify: [start, end]",
        expect![[r#"
        command = ["ls"]
        name = "ls"
        notify = {"on":["start","end"]}
    "#]],
    );
}

#[test]
fn invalid_events_and_targets() {
    flags(
        "--notify finish",
        expect![
            "line: --notify: the notification event `finish` is not one of start, end, fail, time-limit, all, none"
        ],
    );
    flags(
        "--notify-to chat",
        expect![
            "--notify-to: recipients are given, but no job events to notify them of; add `--notify end`, for example"
        ],
    );
    flags(
        "--notify end --notify-to https://hooks.example.org/T0KEN",
        expect![
            "--notify-to: expected a destination's name or a mail address such as ann@example.org; only admins can add URLs"
        ],
    );
    flags(
        "--notify end --notify-to 'a@example.org\r\nBcc: e@example.org'",
        expect![
            "--notify-to: expected a destination's name or a mail address such as ann@example.org; only admins can add URLs"
        ],
    );
    file(
        "execution: {entrypoint: [ls]}\nnotify: end\nnotify_to: [a, b, c, d, e, f, g, h, i]",
        expect!["job.yaml:3:12: the list has 9 entries; the limit is 8"],
    );
}

#[test]
fn slurm_mail_options_never_fail_a_script() {
    let warnings = |option, value: &str| {
        let setting = Setting { option, value: value.to_owned() };
        read_mail_option(&setting, &Span::new("job.sh")).unwrap().1.join("\n")
    };
    expect![[r#"
        the mail type `TIME_LIMIT_80` is treated as TIME_LIMIT_90, which notifies at 90% of the time limit
        unsupported mail type `REQUEUE` is ignored"#]]
    .assert_eq(&warnings(Opt::MailType, "begin,TIME_LIMIT_80,REQUEUE"));
    expect![
        "`bob` in `--mail-user` is ignored: expected up to 8 addresses such as ann@example.org"
    ]
    .assert_eq(&warnings(Opt::MailUser, "a@example.org,bob"));
    assert_eq!(warnings(Opt::MailUser, "a@example.org"), "");
}
