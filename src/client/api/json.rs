//! Formats API responses as JSON for the CLI and the REST API. A field's type decides its format: a `Timestamp` becomes
//! RFC 3339 text, `Millis` a duration with its unit, and `MilliCpus` a number of cores. With plain serde, which is used for
//! stored data, all three are integers.

use serde::{Serialize, Serializer, ser};
use serde_json::{Error, Map, Value};

use super::results::number;

/// Converts an API response to user-facing JSON.
pub fn to_value(view: &impl Serialize) -> Value {
    view.serialize(Format { is_csv: false }).expect("serializing a view cannot fail")
}

/// Converts an API response to the value from which CSV is written. Scripts rely on the names and the order of the columns, so
/// fields keep their Rust names, and the newer ones are left out.
pub fn to_csv_value(view: &impl Serialize) -> Value {
    view.serialize(Format { is_csv: true }).expect("serializing a view cannot fail")
}

/// Formats milliseconds since the Unix epoch as RFC 3339, or as a number if they are out of range.
pub fn rfc3339(millis: u64) -> String {
    let instant = i64::try_from(millis).ok().map(jiff::Timestamp::from_millisecond);
    match instant {
        Some(Ok(instant)) => format!("{instant:.3}"),
        _ => millis.to_string(),
    }
}

/// Formats a serialized integer according to the name of its Rust type: a `Timestamp` as RFC 3339 text, `Millis` as a duration such
/// as `5s`, and `MilliCpus` as cores. Other values are unchanged. Durations are not rounded, so they can be passed back as input.
fn with_unit(newtype: &str, value: Value) -> Value {
    let Some(number) = value.as_u64() else { return value };
    match (newtype, number % 1000) {
        ("Timestamp", _) => rfc3339(number).into(),
        ("Millis", 0) => format!("{}s", number / 1000).into(),
        ("Millis", _) => format!("{number}ms").into(),
        ("MilliCpus", 0) => (number / 1000).into(),
        ("MilliCpus", _) => (number as f64 / 1000.0).into(),
        _ => value,
    }
}

/// Returns a field's key and value in JSON. They differ from those in stored data and CSV, which cannot change.
fn json_field(of_struct: &str, key: Name, value: Value) -> (Name, Value) {
    match (of_struct, key) {
        ("Rules", "bookings") => ("reservations", value),
        ("Reservation", "from") => ("starts_at", with_unit("Timestamp", value)),
        ("Reservation", "until") => ("ends_at", with_unit("Timestamp", value)),
        ("Policy", "ageing") => ("ageing_interval", with_unit("Millis", value)),
        ("UsageReport", "unheard") => ("unreachable", value),
        ("WorkerView", "confinement") => ("isolation", value),
        ("WorkerView" | "MachineWorker", "heard_ms_ago") => ("last_heartbeat_ms_ago", value),
        ("WorkerView", "status") => ("state", value),
        _ => (key, value),
    }
}

/// Returns those of a task's results that are numbers, as JSON numbers.
fn numbers(results: &Value) -> Value {
    let texts = results["values"].as_object().into_iter().flatten();
    texts.filter_map(|(name, it)| Some((name, number(it.as_str()?)?))).collect()
}

/// A JSON serializer like that of [`serde_json::to_value`], which also formats values with units.
#[derive(Clone, Copy)]
struct Format {
    is_csv: bool,
}

/// An array or object that is being serialized.
struct Compound {
    format: Format,
    type_name: &'static str,
    variant: Option<&'static str>,
    items: Vec<Value>,
    fields: Map<String, Value>,
    next_key: String,
}

type Name = &'static str;
type Result<T = Value> = std::result::Result<T, Error>;

/// Wraps the content of an enum variant in an object whose key is the variant's name.
fn tagged(variant: Option<Name>, value: Value) -> Value {
    match variant {
        Some(variant) => Value::from_iter([(variant, value)]),
        None => value,
    }
}

macro_rules! scalars {
    ($($method:ident($($arg:ident: $type:ty),*)),+ $(,)?) => {
        $(fn $method(self, $($arg: $type),*) -> Result {
            serde_json::value::Serializer.$method($($arg),*)
        })+
    };
}

macro_rules! compounds {
    ($($kind:ident: $method:ident($($arg:tt: $type:ty),*) => $name:expr, $variant:expr;)+) => {$(
        type $kind = Compound;

        fn $method(self, $($arg: $type),*) -> Result<Compound> {
            let (items, fields, next_key) = Default::default();
            Ok(Compound { format: self, type_name: $name, variant: $variant, items, fields, next_key })
        }
    )+};
}

impl Serializer for Format {
    type Ok = Value;
    type Error = Error;

    scalars! {
        serialize_i8(v: i8), serialize_i16(v: i16), serialize_i32(v: i32), serialize_i64(v: i64),
        serialize_u8(v: u8), serialize_u16(v: u16), serialize_u32(v: u32), serialize_u64(v: u64),
        serialize_i128(v: i128), serialize_u128(v: u128), serialize_f32(v: f32), serialize_f64(v: f64),
        serialize_bool(v: bool), serialize_char(v: char), serialize_str(v: &str), serialize_bytes(v: &[u8]),
        serialize_none(), serialize_unit(), serialize_unit_struct(name: Name),
        serialize_unit_variant(name: Name, index: u32, variant: Name),
    }

    compounds! {
        SerializeSeq: serialize_seq(_: Option<usize>) => "", None;
        SerializeTuple: serialize_tuple(_: usize) => "", None;
        SerializeTupleStruct: serialize_tuple_struct(_: Name, _: usize) => "", None;
        SerializeTupleVariant: serialize_tuple_variant(_: Name, _: u32, tag: Name, _: usize) => "", Some(tag);
        SerializeMap: serialize_map(_: Option<usize>) => "", None;
        SerializeStruct: serialize_struct(name: Name, _: usize) => name, None;
        SerializeStructVariant: serialize_struct_variant(_: Name, _: u32, tag: Name, _: usize) => "", Some(tag);
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Result {
        Ok(with_unit(name, value.serialize(self)?))
    }

    fn serialize_newtype_variant<T>(self, _: Name, _: u32, variant: Name, value: &T) -> Result
    where
        T: Serialize + ?Sized,
    {
        Ok(tagged(Some(variant), value.serialize(self)?))
    }
}

impl Compound {
    fn push(&mut self, value: Value) {
        self.items.push(value);
    }

    fn set_key(&mut self, key: Value) {
        self.next_key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
    }

    fn set_value(&mut self, value: Value) {
        self.fields.insert(std::mem::take(&mut self.next_key), value);
    }

    fn set_field(&mut self, key: Name, value: Value) {
        let (key, value) = match (self.format.is_csv, self.type_name, key) {
            (true, "TaskView", "parameters" | "results")
            | (true, "StatusView", "problems")
            | (true, "GpuView", "foreign_programs") => return,
            (true, ..) => (key, value),
            (false, "TaskView", "results") => {
                self.fields.insert(String::from("numbers"), numbers(&value));
                (key, value)
            }
            (false, of_struct, _) => json_field(of_struct, key, value),
        };
        self.fields.insert(key.to_owned(), value);
    }
}

/// Implements one of serde's collection traits, such as `SerializeSeq`, for [`Compound`], the JSON array or object being built. The
/// macro argument `$result` is the field of that struct that holds the finished JSON value.
macro_rules! collect {
    ($kind:ident into $result:ident: $($method:ident($($key:ident)?) => $add:ident),+) => {
        impl ser::$kind for Compound {
            type Ok = Value;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: Name,)? value: &T) -> Result<()> {
                self.$add($($key,)? value.serialize(self.format)?);
                Ok(())
            })+

            fn end(self) -> Result {
                Ok(tagged(self.variant, self.$result.into()))
            }
        }
    };
}
collect!(SerializeSeq into items: serialize_element() => push);
collect!(SerializeTuple into items: serialize_element() => push);
collect!(SerializeTupleStruct into items: serialize_field() => push);
collect!(SerializeTupleVariant into items: serialize_field() => push);
collect!(SerializeMap into fields: serialize_key() => set_key, serialize_value() => set_value);
collect!(SerializeStruct into fields: serialize_field(key) => set_field);
collect!(SerializeStructVariant into fields: serialize_field(key) => set_field);

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use serde_json::json;

    use super::*;
    use crate::rpc::samples;
    use drigs_core::model::{JobSpec, LostAfter, MilliCpus, Millis, Timestamp};

    #[test]
    fn times_and_units_are_readable() {
        let mut spec = JobSpec {
            begin: Some(Timestamp(1_700_000_000_123)),
            time_limit: Some(Millis::from_secs(5400)),
            ..JobSpec::default()
        };
        spec.request.cpus = MilliCpus(1500);
        spec.env.insert("cpus".into(), "7".into());
        let value = to_value(&spec);
        let part = |key: &str| value[key].to_string();
        let parts = ["begin", "time_limit", "request", "stop", "env"].map(part).join("\n");
        expect![[r#"
            "2023-11-14T22:13:20.123Z"
            "5400s"
            {"cpus":1.5,"gpus":{"count":0,"memory":null,"min_compute_capability":null,"model":null,"sharing":false,"topology_aware":false},"memory":0}
            {"grace":"30s","signal":15}
            {"cpus":"7"}"#]].assert_eq(&parts);
    }

    #[test]
    fn the_type_decides_the_format_and_stored_json_stays_numeric() {
        let value = (Timestamp(5), LostAfter::After(Millis(1500)), json!({"cpus": 7, "at": 5}));
        let text = json!(["1970-01-01T00:00:00.005Z", {"after": "1500ms"}, {"cpus": 7, "at": 5}]);
        assert_eq!(to_value(&value), text);
        assert_eq!(json!(value), json!([5, {"after": 1500}, {"cpus": 7, "at": 5}]));
    }

    #[test]
    fn json_has_only_the_standard_keys_and_csv_keeps_its_headers() {
        #[track_caller]
        fn check(view: &impl Serialize, json_path: &str, csv_path: &str, expected: Value) {
            let (json, csv) = (to_value(view), to_csv_value(view));
            assert_eq!((json.pointer(json_path), json.pointer(csv_path)), (Some(&expected), None));
            assert!(csv.pointer(csv_path).is_some() && csv.pointer(json_path).is_none(), "{csv}");
        }
        let (rules, worker) = (samples::rules(), samples::worker());
        let reservation = &rules.bookings["demo"];
        assert_eq!(to_csv_value(&rules), json!(rules));
        check(&rules, "/reservations/demo", "/bookings", to_value(reservation));
        check(reservation, "/starts_at", "/from", json!("1970-01-01T00:00:00.005Z"));
        check(reservation, "/ends_at", "/until", json!("1970-01-01T00:00:00.006Z"));
        check(&rules.policy, "/ageing_interval", "/ageing", json!("5ms"));
        check(&samples::usage(), "/unreachable", "/unheard", json!([6, 7]));
        check(&worker, "/state", "/status", json!("DRAINING"));
        check(&worker, "/isolation", "/confinement", json!(worker.confinement));
        check(&worker, "/last_heartbeat_ms_ago", "/heard_ms_ago", json!(8));
    }
}
