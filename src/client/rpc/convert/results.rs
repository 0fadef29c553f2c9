//! Protobuf conversions for typed results and curves (`results.proto`).

use std::collections::BTreeMap;

use prost::Message as _;
use serde_json::Number;

use super::checks::{Checked, is_set, within};
use super::wire::{Malformed, Wire, invalid};
use crate::api::ApiError;
use crate::api::results::{Curve, CurveFilter, MAX_TASKS, Numbers, TaskCurves};
use crate::rpc::proto::{self, number::Kind};
use drigs_core::model::Collect as _;

convert!(f64, f64, |value| *value, |value, _| Ok(value));
message!(CurveFilter <=> CurvesRequest { job where is_set, key, tasks where few_tasks });
wrapper!(Vec<TaskCurves> => TaskCurvesList.tasks);
message!(TaskCurves <=> TaskCurves { task_id, error, curves where whole_curves });
message!(Curve <=> Curve { name, axis, steps, values, thinned });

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

fn whole_curves(curves: Vec<Curve>, field: &'static str) -> Checked<Vec<Curve>> {
    match curves.iter().all(|it| it.steps.len() == it.values.len()) {
        true => Ok(curves),
        false => invalid(field, "invalid: a curve needs one value for each step"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::samples;

    #[test]
    fn the_stored_form_is_stable() {
        let (name, axis) = ("a".into(), "s".into());
        let curve = Curve { name, axis, steps: vec![2.0], values: vec![0.5], thinned: true };
        let curves =
            TaskCurves { curves: vec![curve], error: Some("e".into()), ..TaskCurves::default() };
        let golden = b"\x12\x1c\x0a\x01a\x12\x01s\x1a\x08\0\0\0\0\0\0\0\x40\x22\x08\0\0\0\0\0\0\xe0\x3f\x28\x01\x1a\x01e";
        assert_eq!(curves.encode(), golden);
        assert_eq!(TaskCurves::decode(golden), Ok(curves));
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
