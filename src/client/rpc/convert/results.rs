//! Protobuf conversions for typed results and curves (`results.proto`).

use std::collections::BTreeMap;

use prost::Message as _;
use serde_json::Number;

use super::checks::{Checked, is_set, within};
use super::wire::{Malformed, Wire, invalid};
use crate::api::ApiError;
use crate::api::results::{AXES, Curve, CurveFilter, MAX_TASKS, Numbers, Point, Start, TaskCurves};
use crate::rpc::proto::{self, number::Kind};
use drigs_core::model::Collect as _;

convert!(f64, f64, |value| *value, |value, _| Ok(value));
message!(CurveFilter <=> CurvesRequest { job where is_set, key, all_points, tasks where few_tasks });
wrapper!(Vec<TaskCurves> => TaskCurvesList.tasks);
message!(TaskCurves <=> TaskCurves { task_id, attempts, error, curves, lacks_curves, start });
convert!(Start, u32, |start| *start as u32, |number, _| Ok(match number {
    0 => Start::Unrecorded,
    2 => Start::Afresh,
    3 => Start::Resumed,
    _ => Start::InPlace,
}));
convert!(
    Curve,
    proto::Curve,
    |curve| proto::Curve {
        name: curve.name.clone(),
        tag: if curve.tag == curve.name { String::new() } else { curve.tag.clone() },
        directory: curve.directory.clone(),
        axis: curve.axis.clone(),
        thinned: curve.thinned,
        section: curve.section,
        resumed_at: curve.resumed_at,
        abandoned: (!curve.abandoned.is_empty()).then(|| Box::new(encode_points(&curve.abandoned))),
        ..encode_points(&curve.points)
    },
    |message, field| Ok(Curve {
        points: decode_points(&message, field)?,
        abandoned: message
            .abandoned
            .as_deref()
            .map_or(Ok(Vec::new()), |it| decode_points(it, field))?,
        tag: if message.tag.is_empty() { message.name.clone() } else { message.tag },
        name: message.name,
        directory: message.directory,
        axis: message.axis,
        thinned: message.thinned,
        smoothed: None,
        section: message.section,
        resumed_at: message.resumed_at,
    })
);

// A Rust client derives the numbers from the text, which older controllers also send.
convert!(
    Numbers,
    BTreeMap<String, proto::Number>,
    |numbers| numbers.iter().map(|(name, it)| (name.clone(), encode_number(it))).into_map(),
    |_, _| Ok(Numbers::new())
);

impl TaskCurves {
    /// Returns the form in which workers send and store curves.
    pub fn encode(&self) -> Vec<u8> {
        Wire::<proto::TaskCurves>::to_proto(self).encode_to_vec()
    }

    /// Reads what [`Self::encode`] returns. No bytes stand for no curves.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<TaskCurves, ApiError> {
        let message = proto::TaskCurves::decode(bytes).map_err(Malformed::from)?;
        Ok(Wire::from_proto(message, "curves")?)
    }
}

fn encode_number(number: &Number) -> proto::Number {
    let integer = number.as_i64().map(Kind::Integer).or(number.as_u64().map(Kind::LargeInteger));
    proto::Number { kind: integer.or(number.as_f64().map(Kind::Float)) }
}

fn few_tasks(tasks: Vec<u32>, field: &'static str) -> Checked<Vec<u32>> {
    within(..=MAX_TASKS, "longer than 32 entries")(tasks.len(), field).map(|_| tasks)
}

fn encode_points(points: &[Point]) -> proto::Curve {
    let has_dropped = points.iter().any(|it| it.count != u32::from(it.value.is_finite()));
    let weighted = || points.iter().filter(move |_| has_dropped);
    let has_origins = points.iter().any(|it| it.origin > 0);
    let other_axes = AXES.into_iter().filter(|axis| points.iter().any(|it| it.on(axis).is_some()));
    let steps_on = |axis| points.iter().map(|it| it.on(axis).unwrap_or(f64::NAN)).collect();
    proto::Curve {
        steps: points.iter().map(|it| it.step).collect(),
        values: points.iter().map(|it| it.value).collect(),
        counts: weighted().map(|it| it.count).collect(),
        sums: weighted().map(|it| it.sum).collect(),
        origins: points.iter().filter(|_| has_origins).map(|it| it.origin).collect(),
        other_axes: other_axes
            .map(|axis| proto::Axis { name: axis.into(), steps: steps_on(axis) })
            .collect(),
        ..proto::Curve::default()
    }
}

fn decode_points(curve: &proto::Curve, field: &'static str) -> Checked<Vec<Point>> {
    if curve.steps.len() != curve.values.len() {
        return invalid(field, "invalid: a curve needs one value for each step");
    }
    let axes = curve
        .other_axes
        .iter()
        .filter_map(|it| Some((AXES.into_iter().find(|axis| *axis == it.name)?, &it.steps)));
    let point = |(at, (step, value)): (usize, (&f64, &f64))| {
        let plain = Point::new(*step, *value);
        let others = axes.clone().filter_map(|(axis, steps)| Some((axis, *steps.get(at)?)));
        Point {
            count: curve.counts.get(at).copied().unwrap_or(plain.count),
            sum: curve.sums.get(at).copied().unwrap_or(plain.sum),
            origin: curve.origins.get(at).copied().unwrap_or(0),
            others: others.filter(|it| it.1.is_finite()).collect(),
            ..plain
        }
    };
    Ok(curve.steps.iter().zip(&curve.values).enumerate().map(point).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::samples;

    #[test]
    fn the_stored_form_is_stable() {
        let (name, tag, axis, points) =
            ("a".into(), "a".into(), "s".into(), vec![Point::new(2.0, 0.5)]);
        let curve = Curve { name, tag, axis, points, thinned: true, ..Curve::default() };
        let curves =
            TaskCurves { curves: vec![curve], error: Some("e".into()), ..TaskCurves::default() };
        let golden = b"\x12\x1c\x0a\x01a\x12\x01s\x1a\x08\0\0\0\0\0\0\0\x40\x22\x08\0\0\0\0\0\0\xe0\x3f\x28\x01\x1a\x01e";
        assert_eq!(curves.encode(), golden);
        assert_eq!(TaskCurves::decode(golden), Ok(curves.clone()));

        let point = Point {
            count: 3,
            sum: 2.0,
            origin: 1,
            others: vec![("epoch", 1.0)],
            ..Point::new(2.0, 0.5)
        };
        let curve = Curve {
            directory: "d".into(),
            abandoned: vec![point],
            section: 1,
            ..curves.curves[0].clone()
        };
        let full =
            TaskCurves { curves: vec![curve], start: Start::Resumed, ..TaskCurves::default() };
        expect_test::expect![[r#"\x12Z\n\x01a\x12\x01s\x1a\x08\x00\x00\x00\x00\x00\x00\x00@\"\x08\x00\x00\x00\x00\x00\x00\xe0?(\x01:\x01db7\x1a\x08\x00\x00\x00\x00\x00\x00\x00@\"\x08\x00\x00\x00\x00\x00\x00\xe0?B\x01\x03J\x08\x00\x00\x00\x00\x00\x00\x00@R\x01\x01Z\x11\n\x05epoch\x12\x08\x00\x00\x00\x00\x00\x00\xf0?h\x010\x03"#]].assert_eq(&full.encode().escape_ascii().to_string());
        assert_eq!(TaskCurves::decode(&full.encode()), Ok(full));
    }

    #[test]
    fn a_task_has_its_numbers_beside_their_text() {
        let mut task = samples::task();
        let values = [("a", "-3"), ("b", "18446744073709551615"), ("c", "1e-05"), ("d", "007")];
        task.results.as_mut().unwrap().values =
            values.into_iter().map(|(name, it)| (name.into(), it.into())).into_map();
        let sent: proto::TaskView = task.to_proto();
        let kinds = Vec::from_iter(sent.numbers.values().filter_map(|it| it.kind));
        assert_eq!(kinds, [Kind::Integer(-3), Kind::LargeInteger(u64::MAX), Kind::Float(1e-5)]);
        assert_eq!(sent.results.unwrap().values["c"], "1e-05");
    }
}
