//! Tests the checkers of small labs.

use super::{MINIMUMS, check_all, sample};
use crate::history::{DataEvent, HistoryEvent, Record};

type Change = fn(&mut Vec<DataEvent>);

#[rustfmt::skip]
const INVALID: [(&str, &str, Change); 10] = [
    ("kept data", "is lost: gone", |it| it[3] = read(Err("gone"))),
    ("kept data", r#"has ["c"] in place of ["b"]"#, |it| it[3] = read(Ok("a\nc"))),
    ("kept data", "never read", |it| it.push(it[0].clone())),
    ("kept data", "never read", |it| it.insert(0, it[0].clone())),
    ("kept data", "never stored", |it| drop(it.remove(0))),
    ("kept data", "not checked", |it| it.clear()),
    ("late copies", "took effect", |it| it[2] = copy(vec![String::from("+ secret")])),
    ("late copies", "not checked", |it| drop(it.remove(2))),
    ("cluster time", "-3600 s off", |it| it[1] = DataEvent::Time { ahead: -3600 }),
    ("cluster time", "not checked", |it| drop(it.remove(1))),
];

#[test]
fn a_valid_record_passes() {
    assert_eq!(violations(|_| ()), []);
}

#[test]
fn each_invalid_record_fails_its_checker() {
    for (checker, message, change) in INVALID {
        let found = violations(change);
        assert!(
            found.iter().any(|it| it.checker == checker && it.message.contains(message)),
            "{message}: {found:#?}"
        );
    }
}

fn violations(change: Change) -> Vec<super::Violation> {
    let stored = DataEvent::Stored { item: "it".into(), value: "a\nb".into() };
    let mut data = vec![stored, DataEvent::Time { ahead: 1 }, copy(Vec::new()), read(Ok("a\nb"))];
    change(&mut data);
    let begin = [
        HistoryEvent::Fault { fault: 0, nemesis: "late-copies".into(), target: "w1".into() },
        HistoryEvent::Met { fault: 0, evidence: "1 copy".into() },
    ];
    let events = begin
        .into_iter()
        .chain(data.into_iter().map(HistoryEvent::Data))
        .chain([HistoryEvent::Healed { fault: 0 }]);
    let mut run = sample::valid();
    run.about = serde_json::json!({ "kind": crate::history::SMALL_LAB });
    run.history = (0..).zip(events).map(|(at, what)| Record { at, what }).collect();
    check_all(&run, &MINIMUMS)
}

fn read(found: Result<&str, &str>) -> DataEvent {
    DataEvent::Read { item: "it".into(), found: found.map(String::from).map_err(String::from) }
}

fn copy(changes: Vec<String>) -> DataEvent {
    DataEvent::LateCopy { write: "SetSecret".into(), changes }
}
