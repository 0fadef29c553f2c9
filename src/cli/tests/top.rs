//! Screen snapshot tests of `drigs top`.

use std::time::Duration;

use crossterm::event::{Event, KeyCode, KeyEvent};
use expect_test::{Expect, expect};
use futures::stream;
use ratatui::{Terminal, backend::TestBackend};

use super::fake::{Fake, with_session};
use crate::monitor::top;
use drigs_client::api::ErrorKind;

/// Returns the contents of a 100-column terminal after pressing `keys`, followed by the job actions requested.
fn screen_after(fake: &Fake, keys: &str) -> String {
    screen_of_height(fake, keys, 16)
}

fn screen_of_height(fake: &Fake, keys: &str, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(100, height)).unwrap();
    let press = |letter| {
        let key = match letter {
            '\n' => KeyCode::Enter,
            '\t' => KeyCode::Tab,
            '↓' => KeyCode::Down,
            '⎋' => KeyCode::Esc,
            '✂' => {
                // Fail the next two API calls.
                fake.faults.lock().unwrap().extend([ErrorKind::Unavailable; 2]);
                return Ok(Event::FocusLost);
            }
            letter => KeyCode::Char(letter),
        };
        Ok(Event::Key(KeyEvent::from(key)))
    };
    let keys = stream::iter(keys.chars().map(press));
    let ended = with_session(fake, &mut Vec::new(), &mut Vec::new(), async |session| {
        top::watch(&mut terminal, keys, Duration::from_secs(60), &session).await
    });
    let mut text = terminal.backend().to_string();
    if let Err(failure) = ended {
        text += &format!("! {}\n", failure.message);
    }
    let calls = fake.calls.lock().unwrap();
    for call in calls.iter().filter(|it| it.starts_with("act")) {
        text += &format!("? {call}\n");
    }
    text
}

#[track_caller]
fn check(keys: &str, expected: Expect) {
    expected.assert_eq(&screen_after(&Fake::default(), keys));
}

#[test]
fn shows_workers_gpus_and_jobs() {
    check(
        "",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "> 16      held                     ada          PENDING    0    (2h)     HELD                       "
            "  15      a-very-long-name-of-a-jo ada          QUEUED     16   (2h)     RESOURCES                  "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "↑↓ select  enter explain  c cancel  / filter  s sorted newest first  tab workers  q quit  + older   "
        "#]],
    );
}

#[test]
fn enter_opens_job_details() {
    check(
        "j\n",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "────────────────────────────────────────────────────────────────────────────────────────────────────"
            "job 15 is QUEUED (RESOURCES)                                                                        "
            "  It needs 8 GPUs on each of 2 workers.                                                             "
            "  3 of 3 workers have too few free GPUs: job 14 holds 4 of gpu-box-1.                               "
            "  2 jobs are ahead of this job in the queue.                                                        "
            "  Estimated start, based on time limits: 12:10:00 (in 10m).                                         "
            "                                                                                                    "
            "epoch 1                                                                                             "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "esc back  c cancel  q quit                                                                          "
        "#]],
    );
    check(
        "j\n⎋",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "  16      held                     ada          PENDING    0    (2h)     HELD                       "
            "> 15      a-very-long-name-of-a-jo ada          QUEUED     16   (2h)     RESOURCES                  "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "↑↓ select  enter explain  c cancel  / filter  s sorted newest first  tab workers  q quit  + older   "
        "#]],
    );
}

#[test]
fn cancel_needs_confirmation() {
    check(
        "c",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "> 16      held                     ada          PENDING    0    (2h)     HELD                       "
            "  15      a-very-long-name-of-a-jo ada          QUEUED     16   (2h)     RESOURCES                  "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "Cancel job 16? y for yes, any other key for no                                                      "
        "#]],
    );
    check(
        "cn",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "> 16      held                     ada          PENDING    0    (2h)     HELD                       "
            "  15      a-very-long-name-of-a-jo ada          QUEUED     16   (2h)     RESOURCES                  "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "job 16 was not cancelled                                                                            "
        "#]],
    );
    check(
        "↓cy",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "  16      held                     ada          PENDING    0    (2h)     HELD                       "
            "> 15      a-very-long-name-of-a-jo ada          QUEUED     16   (2h)     RESOURCES                  "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "job 15 is being cancelled                                                                           "
            ? act Job(JobId(15)) Cancel by ada
        "#]],
    );
}

#[test]
fn filtered_and_sorted() {
    check(
        "/HELD",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "> 16      held                     ada          PENDING    0    (2h)     HELD                       "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "/HELD▏                                                                                              "
        "#]],
    );
    check(
        "/held\nsss",
        expect![[r#"
            "DRIGS  leader: controller 2  2 of 3 controllers  2 of 3 workers  12:00:00                           "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "> 16      held                     ada          PENDING    0    (2h)     HELD                       "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "filter: `held`  esc clear  s sorted most GPUs first  q quit                                         "
        "#]],
    );
}

#[test]
fn keeps_running_during_a_leader_change() {
    // The last snapshot stays on the screen.
    check(
        "✂cy",
        expect![[r#"
            "DRIGS  not up to date: the cluster says Unavailable  2 of 3 controllers  2 of 3 workers  12:00:00   "
            "GPUs ██░░░░░░░░ 1/8  CPUs █░░░░░░░░░ 1.5/64  tasks: 0 running, 0 waiting                            "
            "WORKER               STATE    GPU    VRAM                   BUSY HEALTH      HELD BY                "
            "gpu-box-1            READY    gpu-0  █████████░ 70G/80G     97%  ok          14.3.1                 "
            "                              gpu-1  ░░░░░░░░░░ 0B/80G           ok                                 "
            "gpu-box-2            DRAINING gpu-0  ░░░░░░░░░░ 0B/80G           ok          new driver             "
            "  JOB     NAME                     USER         STATE      GPUS TIME     REASON/WORKER              "
            "> 16      held                     ada          PENDING    0    (2h)     HELD                       "
            "  15      a-very-long-name-of-a-jo ada          QUEUED     16   (2h)     RESOURCES                  "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "                                                                                                    "
            "the cluster says Unavailable                                                                        "
            ? act Job(JobId(16)) Cancel by ada
        "#]],
    );
    let fake = Fake::failing([ErrorKind::Unavailable]);
    expect![[r#"
        "the cluster says Unavailable                                                                        "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
    "#]].assert_eq(&screen_after(&fake, "j"));
    let fake = Fake::failing([ErrorKind::Denied]);
    expect![[r#"
        "connecting …                                                                                        "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        "                                                                                                    "
        ! the cluster says Denied
    "#]].assert_eq(&screen_after(&fake, "j"));
}

#[test]
fn gpus_use_the_rows_that_jobs_leave_and_hidden_ones_are_counted() {
    let fits = screen_of_height(&Fake::default(), "", 10);
    assert!(fits.contains("gpu-box-2") && !fits.contains("to scroll"), "{fits}");
    let short = screen_of_height(&Fake::default(), "", 9);
    assert!(short.contains("2 of 3 rows hidden (0 above)"), "{short}");
    let scrolled = screen_of_height(&Fake::default(), "\t↓↓", 9);
    assert!(scrolled.contains("gpu-box-2"), "{scrolled}");
}
