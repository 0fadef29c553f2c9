//! Parses the expression of `--constraint` into alternative sets of node features.

use drigs_core::model::Features;

const MAX_LENGTH: usize = 1024;
const MAX_ALTERNATIVES: usize = 64;
const OPERATORS: [char; 7] = ['&', ',', '|', '(', ')', '[', ']'];

/// Parses an expression such as `ssd&(a100|h100)`. As in Slurm, `,` means `&`, and operators apply from left to right.
///
/// `[a|b]` asks for the same one of the features on all nodes, so it is accepted only if the job has one node.
pub fn parse(text: &str, is_multi_node: bool) -> Result<Vec<Features>, String> {
    if text.len() > MAX_LENGTH {
        return Err(format!(
            "the constraint expression is longer than the limit of {MAX_LENGTH} bytes"
        ));
    }
    if text.contains('*') {
        return Err(String::from(
            "node counts such as `a100*2` are not supported: name features that all nodes must have",
        ));
    }
    if text.contains('[') && text.contains('|') && is_multi_node {
        return Err(String::from(
            "`[a|b]` is not supported for several nodes: choose one feature, or write `a|b` to allow a mix",
        ));
    }
    let mut rest = text;
    match expression(&mut rest) {
        Some(sets) if sets.len() > MAX_ALTERNATIVES => Err(format!(
            "the constraint expression expands to more than {MAX_ALTERNATIVES} alternatives; use fewer `|` operators"
        )),
        Some(sets) if rest.is_empty() => Ok(sets),
        _ => Err(format!("`{text}` is not an expression of features (such as `ssd&(a100|h100)`)")),
    }
}

/// Parses a `--constraint` expression into its alternative feature sets. To bound memory use, the list is cut off just above the
/// maximum number of alternatives, so that the caller can still detect that there are too many.
fn expression(rest: &mut &str) -> Option<Vec<Features>> {
    let mut sets = operand(rest)?;
    while let Some(after) = rest.strip_prefix(['&', ',', '|']) {
        let is_or = rest.starts_with('|');
        *rest = after;
        let right = operand(rest)?;
        if is_or {
            sets.extend(right);
        } else {
            let pairs = sets.iter().flat_map(|a| right.iter().map(move |b| &a.all | &b.all));
            sets = pairs.map(|all| Features { all }).collect();
        }
        sets.truncate(MAX_ALTERNATIVES + 1);
    }
    Some(sets)
}

fn operand(rest: &mut &str) -> Option<Vec<Features>> {
    for (open, close) in [('(', ')'), ('[', ']')] {
        if let Some(inner) = rest.strip_prefix(open) {
            *rest = inner;
            let sets = expression(rest)?;
            *rest = rest.strip_prefix(close)?;
            return Some(sets);
        }
    }
    let (name, after) = rest.split_at(rest.find(OPERATORS).unwrap_or(rest.len()));
    *rest = after;
    let name = Some(name.trim()).filter(|name| !name.is_empty() && !name.starts_with('!'))?;
    Some(vec![Features { all: [name.to_owned()].into() }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::NodeRequirements;

    #[test]
    fn expressions_become_alternatives() {
        for (text, expected) in [
            ("a", "a"),
            ("a,b&c", "a&b&c"),
            ("a|b&c", "a&c|b&c"),
            ("a|(b&c)", "a|b&c"),
            ("[zone=x|y]", "zone=x|y"),
        ] {
            let nodes =
                NodeRequirements { features: parse(text, false).unwrap(), ..Default::default() };
            assert_eq!(nodes.features_text(), expected);
        }
    }

    #[test]
    fn malformed_and_unsupported_expressions_are_refused() {
        let (deep, wide) = ("(".repeat(MAX_LENGTH + 1), "(a|b)&".repeat(100) + "c");
        for text in ["a&", "(a", "a)", "a||b", "!a", "a*2", "[a|b]", &deep, &wide] {
            assert!(parse(text, true).is_err(), "{text}");
        }
    }
}
