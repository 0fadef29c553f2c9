//! The promise: only thinning drops a point, and only a rollback marks one as abandoned.

use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::{
    events::{MAX_MESSAGE_BYTES, checksum},
    history::Mark,
    log::{Kind, Log, Reading, Writer},
    section::Budget,
    summary::{Summary, encode, summarize},
};
use drigs_client::api::results::{Curve, Joiner, MAX_CURVES, Start, TaskCurves};

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let (mut all, mut length) = (vec![number << 3 | 2], bytes.len());
    while length >= 0x80 {
        all.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&all[..], &[length as u8], bytes].concat()
}

/// Returns the record of an event with these further fields.
fn record(time: u32, step: u8, fields: &[u8]) -> Vec<u8> {
    let data = [&[9][..], &f64::from(time).to_le_bytes(), &[16, step], fields].concat();
    let length = (data.len() as u64).to_le_bytes();
    [&length[..], &checksum(&length), &data, &checksum(&data)].concat()
}

fn value(tag: &str, fields: &[u8]) -> Vec<u8> {
    field(1, &[&field(1, tag.as_bytes()), fields].concat())
}

fn simple(tag: &str, number: f32) -> Vec<u8> {
    value(tag, &[&[21][..], &number.to_le_bytes()].concat())
}

/// Returns an event file with the points `TAG:STEP=VALUE`, and the restarts `:STEP=0`. Its events are written from `time` on.
fn events(time: u32, points: &str) -> Vec<u8> {
    let event = |(time, point): (u32, &str)| {
        let [tag, step, number] = Vec::from_iter(point.split([':', '=']))[..] else {
            panic!("{point}")
        };
        let fields = if tag.is_empty() {
            field(7, &[8, 1])
        } else {
            field(5, &simple(tag, number.parse().unwrap()))
        };
        record(time, step.parse().unwrap(), &fields)
    };
    (time..).zip(points.split_whitespace()).flat_map(event).collect()
}

fn read_into(log: &mut Log, bytes: &[u8], writer: Writer) {
    let (mask, deadline) =
        (&|it: String| it.replace("123456", "******"), Instant::now() + Duration::from_secs(3600));
    let mut reading = Reading {
        mask,
        writer,
        deadline,
        budget: Budget { items: log.items(), key: None },
        has_document: false,
    };
    assert!(log.read(&bytes, &mut reading).unwrap());
}

/// Reads a log to which each of several attempts has appended a part.
fn read(kind: Kind, parts: &[&[u8]]) -> Log {
    let bytes = parts.concat();
    let ends = (1..parts.len()).map(|it| (it, Mark::at_end(&&parts[..it].concat()[..]).unwrap()));
    let mut log = Log::new(kind, ends.collect());
    read_into(&mut log, &bytes, Writer::Succeeded);
    log
}

fn summary(log: &Log) -> Summary {
    summarize(&[("log", log)], Start::InPlace)
}

fn joined(summary: &Summary) -> TaskCurves {
    let mut joiner = Joiner::default();
    joiner.add("1.0.1", summary.record.clone());
    joiner.finish()
}

/// Abandoned points are in parentheses.
fn describe(summary: &Summary) -> String {
    let describe = |curve: &Curve| {
        let points = curve.points.iter().map(|it| format!(" {}={}", it.step, it.value));
        let abandoned = curve.abandoned.iter().map(|it| format!(" ({}={})", it.step, it.value));
        format!("{}/{}{}", curve.name, curve.axis, String::from_iter(points.chain(abandoned)))
    };
    let curves = if summary.has_curves { joined(summary).curves } else { Vec::new() };
    Vec::from_iter(curves.iter().map(describe)).join("; ")
}

/// `|` stands for a line break, and `§` for the start of another attempt.
fn text(kind: Kind, text: &str) -> Log {
    read(kind, &Vec::from_iter(text.replace('|', "\n").split('§').map(str::as_bytes)))
}

#[test]
fn lines_form_curves() {
    for (lines, expected) in [
        (
            r#"{"a": 5, "lr": 1}|{"a": NaN}|{"a": null}|{"a": 0.5, "s": "x"}"#,
            "a/line 1=5 2=NaN 4=0.5",
        ),
        (
            r#"{"step": 0, "v": {"a": 1}}|{"step": 9, "v": {"a": 2}}|{"v": {"a": 3}}"#,
            "v.a/step 0=1 9=2",
        ),
        (
            r#"{"epoch": 0.5, "a": 1}|{"epoch": 1, "a": 3}|{"epoch": 1, "a": 2}"#,
            "a/epoch 0.5=1 1=3 1=2",
        ),
        (r#"{"step": 1, "epoch": 0}|{"step": 2, "epoch": 0}"#, "epoch/step 1=0 2=0"),
        (r#"{"epoch": 3, "a": 1}"#, ""),
        // A late evaluation removes no other values (wandb/wandb#5913, wandb/wandb#2258).
        (
            r#"{"step": 5, "a": 1}|{"step": 6, "a": 2}|{"step": 2, "a": 3, "b": 4}"#,
            "a/step 2=3 5=1 6=2; b/step 2=4",
        ),
        // A crash left half a line (dbolya/yolact#710).
        (
            r#"{"step": 1, "a": 1}|{"step": 2, "a": 2}|{"step": 3, "a": 0.§{"step": 2, "a": 7}"#,
            "a/step 1=1 2=7 (2=2)",
        ),
        (r#"{"a": 1}|{"a": 2}|§{"a": 3}"#, "a/line 1=1 2=2 3=3"),
        (r#"{"a": 1}|{"b": {"a": 2}|[1]|  {"a": 3}"#, ""),
        (r#"{"a": 123456, "k123456": 1}|{"a": 1234567, "k123456": 2}"#, "k******/line 1=1 2=2"),
    ] {
        assert_eq!(describe(&summary(&text(Kind::ResultsFile, lines))), expected, "{lines}");
    }
}

#[test]
fn a_named_log_is_read_by_its_contents() {
    let expected = "a/step 1=0.5 2=7";
    for log in [
        "step,a|1,0.5|2,7",
        "My run|Step,a|1,0.5|2,7",
        "# lr=0.1, seed=1|step;a|1;0.5|2;7",
        "# lr: 0.1|# seed,1|step,a|1,0.5|2,7",
        "My run,|,|STEP,a|1,0.5|2,7",
        "\u{feff}step;a\r|1;0.5\r|\r|2;7\r|",
        "\u{feff}step,a|1,0.5|\u{feff}step,a|2,7|",
        "\u{feff}{\"step\": 1, \"a\": 0.5}|\u{feff}{\"step\": 2, \"a\": 7}|",
        "\u{feff}[{\"step\": 1, \"a\": 0.5}, {\"step\": 2, \"a\": 7}]",
        "step\ta\r1\t+.5\r2\t7.\r",
        ",  step,  a,note|0,  01,  0.5,\"x,|y\"|1,2,7e0,|,,,|",
        "#{\"t\": 1, \"u\": 2}|# step,a|1,0.5|2,7|",
        // A resumed run repeated the header (keras-team/keras#4426, fastai/fastai#2443), or reordered it (DeepLabCut/DeepLabCut#3179).
        "step,a|1,0.5|2,1.§step,a|2,7|",
        "step,a|1,0.5|a,b,step|7,,2|",
        " {\"step\": 1, \"a\": 0.5}\r|| {\"step\": 2, \"a\": 7}",
        r#"{|  "best_metric": NaN,|  "log_history": [|  {"step": 1,| "a": 0.5}, {"step": 2, "a": 7}]|}"#,
        r#"{"log_history": [{"step": 1, "a": 0.5}, {"step": 2, "a": 7}], "global_step": 2}"#,
        r#"[{"step": 1, "a": 0.5},|{"step": 2, "a": 7}]"#,
    ] {
        let found = text(Kind::Named, log);
        assert_eq!((&*describe(&summary(&found)), found.problem()), (expected, None), "{log}");
    }
    assert_eq!(describe(&summary(&read(Kind::Named, &[&events(0, "a:1=0.5 a:2=7")]))), expected);
}

#[test]
fn what_is_not_read_is_reported() {
    let long = format!(
        "{{\"step\": 1, \"a\": 1}}|{{\"b\": \"{}\"}}|{{\"step\": 2, \"a\": 2}}",
        "x".repeat(200_000)
    );
    for (log, curves, problem) in [
        // Rows were wider than their header (torchgeo/torchgeo-bench#281).
        ("step,a|1,1|2,5,2|3,3", "a/step 1=1 3=3", "line 3 has another number of columns"),
        ("step;a\r|1;0,5\r|2;0,25", "", "line 2 has a number with a comma"),
        ("1,0.5|2,0.25", "", "line 1 has numbers, but no header"),
        (r#"# my run|{"step": 1, "a": 1}"#, "", "line 2 is JSON, but"),
        ("step,a,a|1,1,2|2,3,4", "a/step 1=2 2=4", "line 1 names a column twice"),
        ("step,a|1,1|2,2|3,\"3|4,4|", "a/step 1=1 2=2", "line 4 or the next has a quote"),
        ("s\0t\0e\0p\0,\0a\0|\0", "", "is neither UTF-8 text"),
        (
            r#"{"step": 1, "a": 1}|saved|{"step": 2, "a": 2}"#,
            "a/step 1=1 2=2",
            "line 2 is not one JSON object",
        ),
        (&long, "a/step 1=1 2=2", "line 2 is longer than 64K"),
        ("{|\"log_history\": [{\"step\": 1,", "", "line 2 is not valid JSON, or is incomplete"),
        ("[|{\"a\": NaN},|{\"a\": nan}|]", "", "line 3 is not valid JSON"),
        ("[1, 2]", "", "is not a JSON object or a list of objects"),
        (
            r#"{"step": 1, "a": 1}|{"step": 2, "a": .5}|{"step": 3, "a": 3}"#,
            "a/step 1=1 3=3",
            "line 2 is not one JSON object",
        ),
        (
            r#"{"step": 1, "a": 1}|{"step": 3, "a": 0.{"step": 2, "a": 7}|{"step": 3, "a": 3}"#,
            "a/step 1=1 3=3",
            "line 2 is not one JSON object",
        ),
    ] {
        let found = text(Kind::Named, log);
        assert_eq!(describe(&summary(&found)), curves, "{problem}");
        assert!(
            found.problem().is_some_and(|it| it.contains(problem)),
            "{problem}: {:?}",
            found.problem()
        );
    }
}

#[test]
fn text_in_place_of_a_number_is_reported_but_a_missing_value_and_a_label_are_not() {
    for (log, name) in [
        ("step,a|1,1|2,\u{2212}2|3,3", Some("a")),
        ("step,a|1,1|2,tensor(2.)|3,3", Some("a")),
        ("step,a|1,1|#2,2|3,3", Some("step")),
        ("step,a,run|1,1,v1|2,n/a,v1|3,3,v2", None),
    ] {
        let error = summary(&text(Kind::Named, log)).record.error;
        assert_eq!(error.as_ref().and_then(|it| it.split('`').nth(1)), name, "{log}");
    }
}

/// Lightning writes its file again when it gets a new column (Lightning-AI/pytorch-lightning#18567).
#[test]
fn a_rewritten_file_repeats_no_point_and_a_failed_task_has_no_cut_off_number() {
    let mut log = Log::new(Kind::Named, vec![(0, Mark::at_end(&&b"a,step\n1,1\n"[..]).unwrap())]);
    read_into(&mut log, b"a,step\n1,1\n2,2\n", Writer::Running);
    read_into(&mut log, b"a,b,step\n1,,1\n2,,2\n,5,1\n3,,3", Writer::Failed);
    assert_eq!(describe(&summary(&log)), "a/step 1=1 2=2; b/step 1=5");
}

/// Readers missed the scalars of TensorFlow 2 (tensorflow/tensorboard#5395, Spenhouet/tensorboard-aggregator#6).
#[test]
fn scalars_are_read_in_every_encoding_and_beside_large_values() {
    let plugin = |name: &str| field(9, &field(1, &field(1, name.as_bytes())));
    let tensor = |kind: u8, values: &[u8]| field(8, &[&[8, kind], values].concat());
    let all = [
        value("a", &[plugin("scalars"), tensor(1, &field(4, &0.1_f32.to_le_bytes()))].concat()),
        value("a", &tensor(2, &field(6, &0.1_f64.to_le_bytes()))),
        value("a", &tensor(9, &field(4, &(-3_i64).to_le_bytes()))),
        value("a", &tensor(19, &field(13, &[0x80, 0x7c]))),
        value("a", &tensor(1, &[])),
        value("h", &[plugin("histograms"), tensor(1, &field(4, &[0; 4]))].concat()),
        value("h", &tensor(1, &field(4, &[0; 4]))),
        [value("image", &field(4, &[7; 100_000])), simple("a", f32::NEG_INFINITY)].concat(),
    ];
    let bytes =
        Vec::from_iter((0..).zip(all).flat_map(|(step, it)| record(0, step, &field(5, &it))));
    let log = read(Kind::Events, &[&bytes]);
    assert_eq!(
        describe(&summary(&log)),
        "a/step 0=0.10000000149011612 1=0.1 2=-3 3=1.5 4=0 7=-inf"
    );
    assert_eq!((&*summary(&log).values["a"], log.problem()), ("-Infinity", None));
}

#[test]
fn a_tensor_of_each_real_type_is_read_from_its_list_or_its_content() {
    let plugin = field(9, &field(1, &field(1, b"scalars")));
    let read = |kind: u8, values: &[u8]| {
        let tensor = field(8, &[&[8, kind], values].concat());
        let event = record(0, 0, &field(5, &value("a", &[&plugin[..], &tensor].concat())));
        let log = read(Kind::Events, &[&event]);
        (summary(&log).values.remove("a"), log.problem().is_some())
    };
    let minus_two = [&[0xfe][..], &[0xff; 8], &[1]].concat();
    // The type, its list with one element, the raw element, and its value.
    let cases: [(u8, &[u8], &[u8], &str); 13] = [
        (1, &[45, 0, 0, 0xc0, 0x3f], &1.5_f32.to_le_bytes(), "1.5"),
        (2, &field(6, &0.1_f64.to_le_bytes()), &0.1_f64.to_le_bytes(), "0.1"),
        (3, &field(7, &minus_two), &(-2_i32).to_le_bytes(), "-2.0"),
        (4, &[56, 0xfe, 1], &[0xfe], "254.0"),
        (5, &field(7, &minus_two), &[0xfe, 0xff], "-2.0"),
        (6, &field(7, &minus_two), &[0xfe], "-2.0"),
        (9, &field(10, &minus_two), &(-2_i64).to_le_bytes(), "-2.0"),
        (10, &[88, 1], &[1], "1.0"),
        (14, &field(13, &[0xc0, 0x7f]), &[0xc0, 0x3f], "1.5"),
        (17, &field(7, &[0xfe, 0xff, 3]), &[0xfe, 0xff], "65534.0"),
        (19, &field(13, &[1]), &[1, 0], "5.960464477539063e-8"),
        (22, &[0x80, 1, 7], &7_u32.to_le_bytes(), "7.0"),
        (23, &[0x88, 1, 7], &7_u64.to_le_bytes(), "7.0"),
    ];
    for (kind, list, raw, expected) in cases {
        for values in [list, &field(4, raw)] {
            assert_eq!(read(kind, values), (Some(expected.to_owned()), false), "{kind}");
        }
        for values in [list.repeat(2), field(4, &raw.repeat(2))] {
            assert_eq!(read(kind, &values), (None, true), "{kind}");
        }
    }
}

#[test]
fn only_a_record_above_the_limit_is_skipped_and_that_is_reported() {
    for (margin, expected) in [(100, "a/step 1=1 2=2 3=3"), (0, "a/step 1=1 3=3")] {
        let video = value("video", &field(4, &vec![7; MAX_MESSAGE_BYTES as usize - margin]));
        let large = record(1, 2, &field(5, &[video, simple("a", 2.0)].concat()));
        let log = read(Kind::Events, &[&[events(0, "a:1=1"), large, events(2, "a:3=3")].concat()]);
        assert_eq!(describe(&summary(&log)), expected);
        assert_eq!(
            log.problem().map(|it| it.contains("more than 32M")),
            (margin == 0).then_some(true)
        );
    }
}

/// Collectors gave up at a damaged record (kubeflow/katib#924), or took one that was cut off for damage (tensorflow/tensorboard#3194).
#[test]
fn a_changed_bit_is_reported_and_a_cut_off_record_is_not() {
    let bytes = events(0, "a:1=1 a:2=2 a:3=3");
    let size = bytes.len() / 3;
    let values = |log: &Log| {
        let curve = joined(&summary(log)).curves.pop().unwrap_or_default();
        Vec::from_iter(curve.points.iter().map(|it| it.value))
    };
    for at in 0..bytes.len() {
        let cut = read(Kind::Events, &[&bytes[..at]]);
        assert_eq!((&values(&cut)[..], cut.problem()), (&[1.0, 2.0][..at / size], None));
        let mut changed = bytes.clone();
        changed[at] ^= 1 << (at % 8);
        let log = read(Kind::Events, &[&changed]);
        let is_kept = |it: &usize| *it < at / size || *it > at / size && at % size >= 12;
        assert_eq!(values(&log), Vec::from_iter((0..3).filter(is_kept).map(|it| it as f64 + 1.0)));
        assert!(log.problem().is_some());
    }
}

#[test]
fn event_files_are_joined_by_attempt_and_named_by_directory() {
    // Each file has its path, its attempt (0 for this one), the time of its first event, and its points.
    type Files<'a> = &'a [(&'a str, usize, u32, &'a str)];
    let cases: [(Files<'_>, &str); 7] = [
        // Training and validation were mixed up (j3soon/tbparse#9).
        (
            &[("logs/1/train/e", 0, 0, "loss:0=1 lr:0=3"), ("logs/1/val/e", 0, 0, "loss:0=2")],
            "lr/step 0=3; train/loss/step 0=1; val/loss/step 0=2",
        ),
        // Only one of two writers in a directory was read (tensorflow/tensorboard#1011).
        (&[("r/a", 0, 0, "x:1=1 x:3=3"), ("r/b", 0, 5, "x:1=5 x:2=2")], "x/step 1=1 1=5 2=2 3=3"),
        // Lightning resumes in a new directory, and writes some values at step 0 again.
        (
            &[
                ("v0/e", 1, 0, "hp:0=-1 x:1=1 x:2=1 x:3=1"),
                ("v1/e", 2, 10, "hp:0=-1 x:2=2 x:3=2"),
                ("v2/e", 0, 20, "hp:0=-1 x:3=3"),
            ],
            "hp/step 0=-1 0=-1 0=-1; x/step 1=1 2=2 3=3 (2=1) (3=1) (3=2)",
        ),
        // A resumed run that has not validated yet keeps its names.
        (
            &[("train/a", 1, 0, "x:0=1"), ("val/a", 1, 0, "x:0=2"), ("train/b", 0, 9, "x:1=3")],
            "train/x/step 0=1 1=3; val/x/step 0=2",
        ),
        // `purge_step` had no effect (lanpa/tensorboardX#185), or only on some tags (tensorflow/tensorboard#1272).
        (
            &[("r/a", 0, 0, "x:1=1 x:2=1 y:2=1"), ("r/b", 0, 9, ":2=0 x:3=2")],
            "x/step 1=1 3=2 (2=1); y/step (2=1)",
        ),
        (&[("r/a", 0, 0, "x:1=1 x:2=1 :2=0 x:3=2")], "x/step 1=1 3=2 (2=1)"),
        // One process's restart removed another's points (tensorflow/tensorboard#1519).
        (
            &[("r/a", 0, 0, "x:1=1 x:2=1 x:3=1"), ("r/b", 0, 1, ":0=0"), ("s/c", 0, 9, ":0=0")],
            "x/step 1=1 2=1 3=1",
        ),
    ];
    for (files, expected) in cases {
        let read = |&(_, attempt, time, points): &(&str, usize, u32, &str)| {
            let bytes = events(time, points);
            let mark = (attempt > 0).then(|| (attempt, Mark::at_end(&&bytes[..]).unwrap()));
            let mut log = Log::new(Kind::Events, Vec::from_iter(mark));
            read_into(&mut log, &bytes, Writer::Running);
            log
        };
        let logs = Vec::from_iter(files.iter().map(read));
        let named = Vec::from_iter(files.iter().zip(&logs).map(|(file, log)| (file.0, log)));
        assert_eq!(describe(&summarize(&named, Start::Resumed)), expected);
    }
}

#[test]
fn steps_that_restart_in_each_epoch_are_reported_but_a_resumed_run_is_not() {
    for (positions, is_reported) in [
        ([(0, 1), (0, 2), (1, 1), (1, 2)], true),
        ([(0, 1), (0, 2), (1, 3), (1, 4)], false),
        ([(0, 1), (1, 2), (0, 1), (1, 2)], false),
        ([(0, 1), (0, 2), (0, 1), (1, 1)], false),
    ] {
        let lines =
            positions.map(|(epoch, step)| format!("{{\"epoch\": {epoch}, \"step\": {step}}}\n"));
        let error = summary(&text(Kind::ResultsFile, &lines.concat())).record.error;
        assert_eq!(error.is_some(), is_reported, "{positions:?}");
    }
}

#[test]
fn the_largest_curves_fit_in_one_record_of_a_stored_log_and_plain_names_come_first() {
    let lines = (0..30).flat_map(|step| {
        (0..=MAX_CURVES).map(move |it| {
            format!("{{\"step\": {step}, \"c.{it:0100}\": 0.{step}{it}7, \"mIoU\": 1}}\n")
        })
    });
    let bytes = encode(summary(&text(Kind::ResultsFile, &String::from_iter(lines))).record);
    let TaskCurves { curves, error, lacks_curves, .. } = TaskCurves::decode(&bytes).unwrap();
    assert!(lacks_curves && error.unwrap().contains("Ask for another by its name"));
    assert_eq!((curves.len(), &*curves[0].tag), (MAX_CURVES, "mIoU"));
    assert!(bytes.len() + 1000 <= drigs_client::blob::log::MAX_RECORD_BYTES);
}

proptest! {
    /// Attempts append points with any steps to one log, in any format. The log is also read at any moments in between.
    #[test]
    fn each_point_is_kept_once(
        attempts in prop::collection::vec(prop::collection::vec((any::<bool>(), 0..12_u8), 1..20), 1..4),
        format in 0..3,
        moments in prop::collection::btree_set(0..2000_usize, 0..6),
    ) {
        let (mut bytes, mut marks, mut expected) = (Vec::new(), Vec::new(), Vec::<(bool, u8, u32)>::new());
        bytes.extend(if format == 0 { &b"step,a,b\n"[..] } else { &[] });
        let (mut serial, mut start) = (0, 0);
        for (attempt, points) in attempts.iter().enumerate() {
            if attempt > 0 {
                marks.push((attempt, Mark::at_end(&&bytes[..]).unwrap()));
                start = bytes.len();
            }
            for &(is_b, step) in points {
                serial += 1;
                let name = if is_b { "b" } else { "a" };
                bytes.extend(match format {
                    0 if is_b => format!("{step},,{serial}\n").into_bytes(),
                    0 => format!("{step},{serial},\n").into_bytes(),
                    1 => format!("{{\"step\": {step}, \"{name}\": {serial}}}\n").into_bytes(),
                    _ => events(serial, &format!("{name}:{step}={serial}")),
                });
                expected.push((is_b, step, serial));
            }
        }
        let mut log = Log::new(Kind::Named, marks);
        for end in moments.into_iter().map(|it| bytes.len().min(start + it)).chain([bytes.len()]) {
            read_into(&mut log, &bytes[..end], Writer::Running);
        }
        expected.sort_unstable();
        let curves = joined(&summary(&log)).curves;
        let mut found = Vec::from_iter(curves.iter().flat_map(|curve| {
            let all = curve.points.iter().chain(&curve.abandoned);
            all.map(|it| (curve.name == "b", it.step as u8, it.value as u32))
        }));
        found.sort_unstable();
        prop_assert_eq!((found, log.problem()), (expected, None));
        let own = serial - attempts[attempts.len() - 1].len() as u32;
        prop_assert!(curves.iter().flat_map(|it| &it.abandoned).all(|it| it.value as u32 <= own));
    }
}
