use proptest::prelude::*;

use super::*;

fn curve(points: impl IntoIterator<Item = (u32, f64)>) -> Curve {
    let mut curve = Curve { tag: "loss".into(), axis: "step".into(), ..Curve::default() };
    for (step, value) in points {
        curve.insert(Point::new(step.into(), value));
        curve.thin(MAX_POINTS);
    }
    curve
}

/// Joins attempts, which `|` separates. Each has parts such as `DIRECTORY:0=9,1=3`, which `<` marks as restored.
fn join(start: Start, attempts: &str) -> String {
    let mut joiner = Joiner::default();
    for (number, attempt) in (1..).zip(attempts.split('|')) {
        let part = |text: &str| {
            let (directory, points) = text.trim_start_matches('<').split_once(':').unwrap();
            let points = points.split(',').map(|it| it.split_once('=').unwrap());
            let curve =
                curve(points.map(|(step, it)| (step.parse().unwrap(), it.parse().unwrap())));
            Curve { directory: directory.into(), section: text.starts_with('<').into(), ..curve }
        };
        let curves = attempt.split_whitespace().map(part).collect();
        joiner.add(&number.to_string(), TaskCurves { curves, start, ..TaskCurves::default() });
    }
    let found = joiner.finish();
    let show = |points: &[Point]| {
        let one =
            |it: &Point| format!("{}={}@{}", it.step, it.value, found.attempts[it.origin as usize]);
        Vec::from_iter(points.iter().map(one)).join(",")
    };
    Vec::from_iter(
        found
            .curves
            .iter()
            .map(|it| format!("{} {} [{}]", it.name, show(&it.points), show(&it.abandoned))),
    )
    .join("; ")
}

#[test]
fn only_exact_numbers_are_typed() {
    for (text, json) in [
        ("1e-05", "0.00001"),
        ("-0.10", "-0.1"),
        ("-.25", "-0.25"),
        ("1.0", "1.0"),
        ("0", "0"),
        ("9007199254740993", "9007199254740993"),
        ("18446744073709551615", "18446744073709551615"),
        ("-9223372036854775808", "-9223372036854775808"),
    ] {
        assert_eq!(number(text).map(|it| it.to_string()).as_deref(), Some(json), "{text}");
    }
    let texts = "007|-01.5|+1|1.|1.e3|.|-||e5|1e|1e999|0x10|1_000| 1|1.5 |1.2.3|NaN|inf|true|18446744073709551616";
    for text in texts.split('|') {
        assert_eq!(number(text), None, "{text}");
    }
}

/// Others sorted numbers as text (comet-ml/issue-tracking#109), took NaN for zero (microsoft/nni#2775), or failed on a mix of
/// NaN and missing values (mlflow/mlflow#3406).
#[test]
fn numbers_sort_by_value_and_the_rest_comes_last() {
    let sorted = |reverse| {
        let texts = "1100 NaN -Infinity - 150 1e-05 9007199254740993 -2 9007199254740992";
        let mut values = Vec::from_iter(texts.split(' ').map(|it| Some(it).filter(|_| it != "-")));
        values.sort_by(|a, b| compare::order(*a, *b, reverse));
        Vec::from_iter(values.iter().map(|it| it.unwrap_or("-"))).join(" ")
    };
    assert_eq!(
        sorted(false),
        "-2 1e-05 150 1100 9007199254740992 9007199254740993 -Infinity NaN -"
    );
    assert_eq!(sorted(true), "9007199254740993 9007199254740992 1100 150 1e-05 -2 NaN -Infinity -");
}

/// A resumed run drew a line backwards (tensorflow/tensorboard#3732), or its new values were dropped (allenai/tango#152,
/// wandb/wandb#4482, wandb/wandb#6728).
#[test]
fn a_later_attempt_abandons_only_the_steps_that_it_runs_again() {
    for (attempts, expected) in [
        ("a:1=5,2=4,3=1|a:3=3,4=2", "loss 1=5@1,2=4@1,3=3@2,4=2@2 [3=1@1]"),
        ("a:0=9,1=3,2=1|a:0=4,3=5", "loss 0=9@1,0=4@2,1=3@1,2=1@1,3=5@2 []"),
        ("a:0=9,1=3,2=1|a:0=4", "loss 0=9@1,0=4@2,1=3@1,2=1@1 []"),
        ("a:0=9,1=3,2=1|a:0=8,1=2", "loss 0=8@2,1=2@2 [0=9@1,1=3@1,2=1@1]"),
        // A restored log is known, or has what a lost worker did not store.
        ("a:1=5,2=4|<a:1=5,2=4 a:3=3", "loss 1=5@1,2=4@1,3=3@2 []"),
        ("|<a:1=5,2=4 a:2=3", "loss 1=5@,2=3@2 [2=4@]"),
        ("a:1=5|<a:1=5,2=4 a:3=3", "loss 1=5@1,2=4@,3=3@2 []"),
        // The history is written again.
        ("a:1=5,2=4|a:1=5,2=4,3=3", "loss 1=5@2,2=4@2,3=3@2 []"),
        // Folds begin anew, and Lightning's versions go on.
        ("f0:0=1,1=2|f1:0=3,1=4", "f0/loss 0=1@1,1=2@1 []; f1/loss 0=3@2,1=4@2 []"),
        ("v0:0=1,1=2|v1:2=3", "loss 0=1@1,1=2@1,2=3@2 []"),
        ("0/t:1=1 0/v:1=2|1/t:2=3 1/v:2=4", "t/loss 1=1@1,2=3@2 []; v/loss 1=2@1,2=4@2 []"),
    ] {
        assert_eq!(join(Start::Resumed, attempts), expected, "{attempts}");
    }
    assert_eq!(join(Start::Afresh, "v0:0=1,1=2|v1:0=3,1=4"), "loss 0=3@2,1=4@2 [0=1@1,1=2@1]");
}

#[test]
fn a_key_is_a_name_or_a_tag_with_the_end_of_its_directory() {
    let curve = Curve { directory: "runs/fold0".into(), tag: "val/f1".into(), ..Curve::default() };
    let keys = ["val/f1", "fold0/val/f1", "runs/fold0/val/f1", "f1", "d0/val/f1", "runs/val/f1"];
    assert_eq!(keys.map(|it| curve.has_key(it)), [true, true, true, false, false, false]);
}

/// Other downsamplers lost gaps (sveinn-steinarsson/highcharts-downsample#2), or let one replace the minimum
/// (home-assistant/frontend#53580).
#[test]
fn thinning_keeps_the_ends_the_extremes_and_a_nan() {
    let special = [(31_001, 9e9), (52_002, f64::NAN), (52_003, -9e9)];
    let value = |step| special.iter().find(|it| it.0 == step).map(|it| it.1);
    let all = (0..100_000).map(|step| (step, value(step).unwrap_or(f64::from(step % 7))));
    let Curve { points, thinned, .. } = curve(all);
    assert!(thinned && (250..=MAX_POINTS).contains(&points.len()));
    assert_eq!((points[0].step, points[points.len() - 1].step), (0.0, 99_999.0));
    assert!(
        points.windows(2).all(|it| it[0].step < it[1].step && it[1].step - it[0].step < 2000.0)
    );
    for (step, value) in special {
        assert!(points.iter().any(|it| it.identity() == Point::new(step.into(), value).identity()));
    }
    let Curve { points, .. } = curve((0..1001).map(|it| (0, f64::from(it))));
    assert!(points.len() >= 490 && points.is_sorted_by_key(|it| it.value));
}

#[test]
fn smoothed_and_grouped_values_are_those_of_the_full_data() {
    // Nine of ten values are 0, so the extremes alone would have a mean of 2.5.
    let skewed = |shift| {
        curve((0..100_000).map(|it| (it, f64::from(u8::from((it + shift) % 10 == 0)) * 5.0)))
    };
    let mut one = skewed(0);
    one.smooth(0.05);
    assert!(one.smoothed.unwrap().iter().all(|it| (it - 0.5).abs() < 0.01));
    let both = groups::mean(&[skewed(0), skewed(3)]);
    assert!(
        both.mean.0.len() > 50 && both.mean.0.iter().all(|it| (it - 0.5).abs() < 0.05),
        "{both:?}"
    );
}

#[test]
fn patterns_find_named_values_in_colored_lines() {
    let find = |pattern: &str, line| {
        Patterns::new(&[pattern.to_owned()]).map(|it| format!("{:?}", it.values(line)))
    };
    assert_eq!(
        find(r"step (?P<step>\d+).*loss (?P<loss>\S+)", "é step 3 loss \x1b[1m0.5\x1b[0m").unwrap(),
        r#"{"loss": "0.5", "step": "3"}"#
    );
    assert_eq!(find(r"(?P<key>\w+)=(?P<value>\S+)", "a=1 b=2").unwrap(), r#"{"a": "1", "b": "2"}"#);
    assert!(find(r"loss (\S+)", "").unwrap_err().contains("names no value"));
    assert!(find(r"(?P<a>x", "").unwrap_err().ends_with("unclosed group"));
}

proptest! {
    #[test]
    fn a_float_keeps_all_its_bits(value in prop::num::f64::NORMAL) {
        prop_assert_eq!(number(&format!("{value:?}")).and_then(|it| it.as_f64()), Some(value));
    }

    #[test]
    fn smoothing_is_a_moving_mean(values in prop::collection::vec(0..100u8, 1..60), share in 0.01..1.0) {
        let mut curve = curve((0..).zip(values.iter().map(|it| f64::from(*it))));
        curve.smooth(share);
        let half = ((share * values.len() as f64 / 2.0) as usize).max(1);
        let mean = |at: usize| {
            let window = &values[at.saturating_sub(half)..values.len().min(at + half + 1)];
            window.iter().map(|it| f64::from(*it)).sum::<f64>() / window.len() as f64
        };
        prop_assert_eq!(curve.smoothed.unwrap(), Vec::from_iter((0..values.len()).map(mean)));
    }
}

#[test]
fn each_thinned_curve_counts_in_each_range_of_a_mean() {
    let curves = Vec::from_iter((0..8).map(|seed| {
        let mut curve = Curve::default();
        for step in 0..5000 {
            let noise = if step < 4000 { 0 } else { step * (seed + 3) % 17 };
            curve.insert(Point::new(step.into(), noise.into()));
            curve.thin(100 + 9 * seed as usize);
        }
        curve
    }));
    let mean = super::groups::mean(&curves);
    assert!(mean.thinned && mean.count.len() > 3, "{mean:?}");
    assert!(mean.count.iter().all(|it| *it == 8), "{:?}", mean.count);
}
