//! The file name patterns of `--output`, `--error` and `--input`, such as `%x-%6j.out`.

/// Slurm pads a number to at most this many digits.
const MAX_WIDTH: usize = 10;
/// The length in bytes at which expansion stops. The result is then longer than any path, and is refused as such.
const MAX_EXPANDED: usize = 4096;
/// The value of `%a` in a job that is not an array.
pub const NO_ARRAY_INDEX: u64 = 4_294_967_294;

/// The value of one `%` symbol.
#[derive(Clone, Debug)]
pub enum Field {
    /// A number, which a width in the pattern pads with zeros.
    Number(u64),
    Text(String),
}

/// What the symbols in the name of a batch script's file stand for.
pub struct BatchNames<'a> {
    pub job_name: &'a str,
    pub user: &'a str,
    pub is_array: bool,
    /// Whether each task of the array has its own job id. If not, `%j` is written like `12_3`.
    pub numbered_tasks: bool,
}

/// Expands a Slurm file name pattern such as `%x-%j.out`. The callback `field` returns the value for each `%` letter. Unknown
/// letters are left unexpanded.
pub fn expand(pattern: &str, field: &dyn Fn(char) -> Option<Field>) -> String {
    replace(pattern, &str::to_owned, &|letter, width| match field(letter)? {
        Field::Number(number) => Some(format!("{number:0width$}")),
        Field::Text(text) => Some(text),
    })
}

/// Converts a Slurm file name pattern such as `%j.out` to a DRIGS path template such as `{job}.out`, which the worker expands when
/// the job starts. See [`StdioFiles`](drigs_core::model::StdioFiles).
pub fn to_stdio_path(pattern: &str, names: &BatchNames<'_>) -> String {
    replace(pattern, &escape, &|letter, width| {
        let id =
            |name| if width > 0 { format!("{{{name}:{width}}}") } else { format!("{{{name}}}") };
        Some(match letter {
            'j' | 'J' if names.numbered_tasks => id("number"),
            'j' | 'J' if names.is_array => id("job") + "_{task}",
            'j' | 'J' | 'A' => id("job"),
            'a' if names.is_array => id("task"),
            'a' => NO_ARRAY_INDEX.to_string(),
            'n' | 't' => id("node"),
            'N' => String::from("{worker}"),
            's' => String::from("batch"),
            'u' => escape(names.user),
            'x' => escape(names.job_name),
            _ => return None,
        })
    })
}

/// Escapes text for a path in [`StdioFiles`](drigs_core::model::StdioFiles).
pub fn escape(text: &str) -> String {
    text.replace('{', "{{").replace('}', "}}")
}

/// Rewrites a Slurm file name pattern using two callbacks: `literal` converts plain text, and `symbol` converts each placeholder
/// such as `%6j`, given its letter and width. As in Slurm, a pattern that contains a backslash is treated as plain text.
fn replace(
    pattern: &str,
    literal: &dyn Fn(&str) -> String,
    symbol: &dyn Fn(char, usize) -> Option<String>,
) -> String {
    if pattern.contains('\\') {
        return literal(&pattern.replace('\\', ""));
    }
    let (mut result, mut rest) = (String::new(), pattern);
    while let Some((text, after)) = rest.split_once('%').filter(|_| result.len() <= MAX_EXPANDED) {
        result += &literal(text);
        let mut letters = after.trim_start_matches(|c: char| c.is_ascii_digit()).chars();
        let digits = &after[..after.len() - letters.as_str().len()];
        let width = if digits.is_empty() { 0 } else { digits.parse().unwrap_or(MAX_WIDTH) };
        let value = match letters.next() {
            Some('%') if digits.is_empty() => Some(String::from("%")),
            Some(letter) => symbol(letter, width.min(MAX_WIDTH)),
            None => None,
        };
        rest = if value.is_some() { letters.as_str() } else { after };
        result += value.as_deref().unwrap_or("%");
    }
    result + &literal(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbols_become_placeholders() {
        let array =
            BatchNames { job_name: "{%j}", user: "ann", is_array: true, numbered_tasks: true };
        for (pattern, expected) in [
            ("%A_%3a-%j.%N", "{job}_{task:3}-{number}.{worker}"),
            ("%x/%u/{a}", "{{%j}}/ann/{{a}}"),
            ("%99j %%j %q %5 %", "{number:10} %j %q %5 %"),
            (r"\%j", "%j"),
        ] {
            assert_eq!(to_stdio_path(pattern, &array), expected);
        }
        let plain = BatchNames { numbered_tasks: false, ..array };
        assert_eq!(to_stdio_path("%j", &plain), "{job}_{task}");
    }

    #[test]
    fn expansion_stops_once_the_result_is_too_long_for_a_path() {
        let name = expand(&"%x".repeat(1000), &|_| Some(Field::Text("a".repeat(3000))));
        assert_eq!(name, "a".repeat(6000) + &"%x".repeat(998));
    }

    #[test]
    fn only_numbers_are_padded() {
        let field = |letter| match letter {
            'j' => Some(Field::Number(12)),
            'x' => Some(Field::Text(String::from("a"))),
            _ => None,
        };
        assert_eq!(expand("%4j-%4x-%z", &field), "0012-a-%z");
    }
}
