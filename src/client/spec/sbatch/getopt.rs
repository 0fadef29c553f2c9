//! Finds Slurm's options in a list of words.
//!
//! The syntax is that of `getopt_long`: a long name may be shortened to a unique prefix, short options may be combined, and the
//! options end at the first other word.

use super::table::{Definition, Opt, Program, Value};

/// An option with its value, which is empty if the option has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub option: Opt,
    pub value: String,
}

/// Parses the first of `words` as options, and removes it and any option value from `words`, even if parsing fails. Returns `None`,
/// and removes nothing, if that word is not an option.
pub fn next(program: Program, words: &mut &[String]) -> Option<Result<Vec<Setting>, String>> {
    let name = words.first()?.strip_prefix('-').filter(|name| !["", "-"].contains(name))?;
    *words = &words[1..];
    Some(match name.strip_prefix('-') {
        Some(long) => parse_long(program, long, words).map(|setting| vec![setting]),
        None => parse_short(program, name, words),
    })
}

fn parse_long(program: Program, word: &str, rest: &mut &[String]) -> Result<Setting, String> {
    let (name, attached) = word.split_once('=').map_or((word, None), |it| (it.0, Some(it.1)));
    let definition = find_long(program, name)?;
    let flag = definition.names[0];
    let value = match (definition.value, attached) {
        (Value::None, Some(_)) => return Err(format!("option '--{flag}' takes no value")),
        (Value::Required, None) => {
            rest.split_off_first().ok_or_else(|| format!("option '--{flag}' requires a value"))?
        }
        (_, attached) => attached.unwrap_or_default(),
    };
    Ok(Setting { option: definition.option, value: value.to_owned() })
}

fn parse_short(program: Program, word: &str, rest: &mut &[String]) -> Result<Vec<Setting>, String> {
    let (mut letters, mut settings) = (word.chars(), Vec::<Setting>::new());
    while let Some(letter) = letters.next() {
        let definition = program.definitions().find(|it| it.short == Some(letter));
        let definition = definition.ok_or_else(|| {
            format!("unrecognized option '-{letter}'; see `{} --help`", program.name())
        })?;
        let value = match (definition.value, letters.as_str()) {
            (Value::None, _) => "",
            (Value::Required, "") => rest
                .split_off_first()
                .ok_or_else(|| format!("option '-{letter}' requires a value"))?,
            (Value::Required | Value::Optional, attached) => attached,
        };
        settings.retain(|earlier| earlier.option != definition.option);
        settings.push(Setting { option: definition.option, value: value.to_owned() });
        if definition.value != Value::None {
            break;
        }
    }
    Ok(settings)
}

/// Returns the option with this long name, or else the only option whose name starts with it.
fn find_long(program: Program, name: &str) -> Result<&'static Definition, String> {
    if let Some(exact) = program.definitions().find(|it| it.names.contains(&name)) {
        return Ok(exact);
    }
    let has_prefix = |it: &&Definition| it.names.iter().any(|known| known.starts_with(name));
    match program.definitions().filter(has_prefix).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        [] => {
            let names = program.definitions().map(|it| it.names[0]);
            // The distance takes time and memory for each pair of letters, so a long word is ruled out first.
            let names = names.filter(|known| name.len() <= known.len() + 8);
            let closest = names.min_by_key(|known| strsim::damerau_levenshtein(known, name));
            let hint = match closest.filter(|it| strsim::damerau_levenshtein(it, name) <= 2) {
                Some(known) => format!("did you mean '--{known}'?"),
                None => format!("see `{} --help`", program.name()),
            };
            Err(format!("unrecognized option '--{name}'; {hint}"))
        }
        ref several => {
            let names: Vec<String> =
                several.iter().map(|it| format!("--{}", it.names[0])).collect();
            Err(format!("option '--{name}' is ambiguous; it could mean {}", names.join(", ")))
        }
    }
}
