//! Tests of the flags, job file keys and `#SBATCH` options for notifications.

use expect_test::expect;

use super::{file, flags, script};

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
    script(
        "#SBATCH --mail-type=begin,TIME_LIMIT_80,REQUEUE --mail-user=a@example.org,bob\nls",
        expect![[r##"
            command = ["/bin/sh","-c","#SBATCH --mail-type=begin,TIME_LIMIT_80,REQUEUE --mail-user=a@example.org,bob\nls","job.sh","a b","--lr=1"]
            env.SLURM_CPUS_ON_NODE = "1"
            env.SLURM_CPUS_PER_TASK = "1"
            env.SLURM_GPUS_ON_NODE = "0"
            env.SLURM_JOB_NAME = "job.sh"
            env.SLURM_JOB_NUM_NODES = "1"
            env.SLURM_JOB_PARTITION = "default"
            env.SLURM_NNODES = "1"
            env.SLURM_SUBMIT_DIR = "/home/ada"
            name = "job.sh"
            notify = {"on":["start","time-limit"],"optional":true,"to":["a@example.org"]}
            ! bin/job.sh:1: the mail type `TIME_LIMIT_80` is treated as TIME_LIMIT_90, which notifies at 90% of the time limit
            ! bin/job.sh:1: unsupported mail type `REQUEUE` is ignored
            ! bin/job.sh:1: `bob` in `--mail-user` is ignored: expected up to 8 addresses such as ann@example.org
        "##]],
    );
    script(
        "#SBATCH --mail-user=a@example.org\nls",
        expect![[r##"
            command = ["/bin/sh","-c","#SBATCH --mail-user=a@example.org\nls","job.sh","a b","--lr=1"]
            env.SLURM_CPUS_ON_NODE = "1"
            env.SLURM_CPUS_PER_TASK = "1"
            env.SLURM_GPUS_ON_NODE = "0"
            env.SLURM_JOB_NAME = "job.sh"
            env.SLURM_JOB_NUM_NODES = "1"
            env.SLURM_JOB_PARTITION = "default"
            env.SLURM_NNODES = "1"
            env.SLURM_SUBMIT_DIR = "/home/ada"
            name = "job.sh"
        "##]],
    );
}
