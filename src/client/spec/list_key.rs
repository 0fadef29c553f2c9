//! Encodes the inputs of a [`PackageList`](drigs_core::model::PackageList)'s key as text, which is then hashed.
//!
//! This is a stored format. Jobs keep those keys, so after any change here their retries and reruns would not find their lists.

use toml::Value;

pub fn string(text: &str) -> String {
    let escape = |character: char| match character {
        '\0' => String::from("\\0"),
        '\t' => String::from("\\t"),
        '\n' => String::from("\\n"),
        '\r' => String::from("\\r"),
        '"' | '\\' => format!("\\{character}"),
        _ if character.is_control() => format!("\\u{{{:x}}}", u32::from(character)),
        _ => character.to_string(),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}

pub fn strings(texts: &[String]) -> String {
    list(texts.iter().map(|it| string(it)))
}

/// Like [`list`] and [`tuple()`], it takes what is already encoded.
pub fn option(item: Option<String>) -> String {
    item.map_or_else(|| String::from("None"), |it| format!("Some({it})"))
}

pub fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(", "))
}

pub fn tuple(items: &[String]) -> String {
    format!("({})", items.join(", "))
}

pub(super) fn toml(value: &Value) -> String {
    match value {
        Value::String(it) => format!("String({})", string(it)),
        Value::Integer(it) => format!("Integer({it})"),
        Value::Float(it) => format!("Float({it})"),
        Value::Boolean(it) => format!("Boolean({it})"),
        Value::Datetime(it) => format!("Datetime({it})"),
        Value::Array(items) => format!("Array({})", list(items.iter().map(toml))),
        Value::Table(table) => {
            let entries = table.iter().map(|(key, it)| format!("{}: {}", string(key), toml(it)));
            format!("Table({{{}}})", Vec::from_iter(entries).join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_that_of_stored_keys() {
        let table = "b = [1, true, 0.5]\na = {x = \"é'\\\"\\\\\\t\\r\\n\\u0000\\u001b\"}";
        let value = Value::Table(table.parse().unwrap());
        assert_eq!(
            tuple(&[option(Some(toml(&value))), option(None), strings(&[])]),
            r#"(Some(Table({"a": Table({"x": String("é'\"\\\t\r\n\0\u{1b}")}), "b": Array([Integer(1), Boolean(true), Float(0.5)])})), None, [])"#
        );
    }
}
