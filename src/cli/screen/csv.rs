//! Converts JSON output to CSV.

use drigs_core::model::Sort as _;
use serde_json::{Map, Value};

const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// Formats an array as one row per element, and any other value as a single row.
pub fn text(value: &Value, header: bool) -> String {
    let rows = match value {
        Value::Array(rows) => rows.as_slice(),
        one => std::slice::from_ref(one),
    };
    let mut lines = csv::Writer::from_writer(Vec::new());
    let names = rows.first().and_then(Value::as_object).map(columns).unwrap_or_default();
    if header && !names.is_empty() {
        lines
            .write_record(names.iter().map(|name| escape_formulas(name)))
            .expect("writing to a Vec cannot fail");
    }
    for row in rows {
        let cells: Vec<String> = match row {
            Value::Object(fields) => {
                names.iter().map(|name| cell(fields.get(*name).unwrap_or(&Value::Null))).collect()
            }
            other => vec![cell(other)],
        };
        lines.write_record(&cells).expect("all rows have the same number of columns");
    }
    let text = lines.into_inner().expect("writing to a Vec cannot fail");
    String::from_utf8(text).expect("JSON strings are UTF-8")
}

/// Formats rows of text. A number stays as it is, also if it is negative.
pub fn from_rows(rows: impl Iterator<Item = Vec<impl AsRef<str>>>) -> String {
    let mut lines = csv::Writer::from_writer(Vec::new());
    let is_number = |text: &str| text.parse::<f64>().is_ok_and(f64::is_finite);
    for row in rows {
        for cell in row.iter().map(AsRef::as_ref) {
            let written = match !cell.contains(FORMULA_STARTS) || is_number(cell) {
                true => lines.write_field(cell),
                false => lines.write_field(escape_formulas(cell)),
            };
            written.expect("writing to a Vec cannot fail");
        }
        lines.write_record(None::<&str>).expect("all rows have the same number of columns");
    }
    let text = lines.into_inner().expect("writing to a Vec cannot fail");
    String::from_utf8(text).expect("the cells are UTF-8")
}

/// Returns the column names, with names and IDs first.
fn columns(fields: &Map<String, Value>) -> Vec<&str> {
    let mut names: Vec<&str> = fields.keys().map(String::as_str).collect();
    names.order_by_key(|name| !matches!(*name, "name" | "job_id" | "worker_id" | "device_id"));
    names
}

/// Formats one cell. Arrays and objects are written as JSON.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escape_formulas(text),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(_) | Value::Object(_) => escape_formulas(&value.to_string()),
    }
}

/// Prevents CSV formula injection by putting `'` before text that a spreadsheet would evaluate. Also checks the text after each
/// semicolon, tab or line break, because many locales start a new cell there.
fn escape_formulas(text: &str) -> String {
    let escape = |part: &str| {
        let start = part.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        let is_formula = start.starts_with(FORMULA_STARTS);
        if is_formula { format!("'{part}") } else { part.to_owned() }
    };
    text.split_inclusive([';', '\t', '\r', '\n']).map(escape).collect()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use serde_json::json;

    use super::text;

    #[test]
    fn text_never_becomes_a_formula() {
        let cells = json!(["=1+1", "+1", "-1", "@A1", " =1", "a;=1", "a=1", -1]);
        assert_eq!(text(&cells, false), "'=1+1\n'+1\n'-1\n'@A1\n' =1\na;'=1\na=1\n-1\n");
        assert_eq!(text(&json!({"=key": 1}), true), "'=key\n1\n");
    }

    #[test]
    fn writes_one_row_per_element() {
        let rows = json!([
            {"cpus": 1.5, "name": "a, b", "tags": ["x"], "user": null},
            {"cpus": 2, "name": "says \"no\"", "tags": [], "user": "ann"},
        ]);
        expect![[r#"
            name,cpus,tags,user
            "a, b",1.5,"[""x""]",
            "says ""no""",2,[],ann
        "#]]
        .assert_eq(&text(&rows, true));
        assert_eq!(text(&json!({"a": 1, "b": true}), false), "1,true\n");
        assert_eq!(text(&json!([]), true), "");
        assert_eq!(text(&json!(["one", "two"]), true), "one\ntwo\n");
    }
}
