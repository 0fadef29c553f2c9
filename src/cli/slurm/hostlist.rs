//! Slurm's host list notation, in which `gpu[01-03,07],login` stands for five names.

/// Maximum number of names in one host list.
pub const MAX_HOSTS: u64 = 65_536;
/// Maximum length of one name in bytes, as for a DNS name.
const MAX_NAME: usize = 255;
/// Maximum number of pairs of brackets in one name. Each pair builds all names again.
const MAX_BRACKETS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid host list `{list}`: {cause}; write it like node[01-04,07],login")]
    Invalid { list: String, cause: &'static str },
    #[error("host list `{list}` has more than {MAX_HOSTS} names; use smaller ranges")]
    TooLong { list: String },
}

/// Returns the names in a host list, in the order written and with any duplicates. Commas and white space separate the entries.
///
/// # Errors
/// The list is malformed, or has more than [`MAX_HOSTS`] names. The names are counted before any is built.
pub fn expand(list: &str) -> Result<Vec<String>, Error> {
    let invalid = |cause| Error::Invalid { list: excerpt(list), cause };
    let patterns: Vec<Pattern> =
        entries(list).map(Pattern::parse).collect::<Result<_, _>>().map_err(invalid)?;
    if patterns.iter().map(Pattern::count).fold(0, u64::saturating_add) > MAX_HOSTS {
        return Err(Error::TooLong { list: excerpt(list) });
    }
    if patterns.iter().any(|pattern| pattern.longest_name() > MAX_NAME) {
        return Err(invalid("a host name is longer than 255 bytes"));
    }
    Ok(patterns.iter().flat_map(Pattern::names).collect())
}

/// Returns the host list for `names`, in the same order. Neighbours that differ only in a final number share one pair of brackets.
pub fn compress<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> String {
    let mut groups: Vec<(String, Vec<Range>)> = Vec::new();
    for name in names {
        add_name(&mut groups, name.as_ref());
    }
    let entry = |(prefix, ranges): &(String, Vec<Range>)| match ranges.as_slice() {
        [] => prefix.clone(),
        [only] if only.first == only.last => format!("{prefix}{only}"),
        _ => {
            let ranges: Vec<String> = ranges.iter().map(Range::to_string).collect();
            format!("{prefix}[{}]", ranges.join(","))
        }
    };
    groups.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Returns the key that sorts names as Slurm does, with `node2` before `node10`.
pub fn sort_key(name: &str) -> (String, usize, u64) {
    match split_number(name) {
        Some((prefix, number)) => (prefix.to_owned(), name.len(), number.first),
        None => (name.to_owned(), 0, 0),
    }
}

/// The numbers `first..=last`, padded with zeros to `width` digits.
#[derive(Clone, Copy)]
struct Range {
    first: u64,
    last: u64,
    width: usize,
}

impl Range {
    fn parse(text: &str) -> Result<Range, &'static str> {
        let number = |digits: &str| {
            let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
            digits
                .parse()
                .ok()
                .filter(|_| is_number)
                .ok_or("the brackets in a host name may hold only numbers and ranges")
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = Range { first: number(first)?, last: number(last)?, width: first.len() };
        if range.first <= range.last {
            Ok(range)
        } else {
            Err("a range of host numbers ends before its start")
        }
    }

    fn format(&self, number: u64) -> String {
        let digits = number.to_string();
        "0".repeat(self.width.saturating_sub(digits.len())) + &digits
    }
}

impl std::fmt::Display for Range {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.format(self.first))?;
        if self.first == self.last { Ok(()) } else { write!(f, "-{}", self.format(self.last)) }
    }
}

/// One entry of a host list: pairs of text and bracketed ranges, followed by text.
struct Pattern<'a> {
    groups: Vec<(&'a str, Vec<Range>)>,
    suffix: &'a str,
}

impl<'a> Pattern<'a> {
    fn parse(entry: &'a str) -> Result<Pattern<'a>, &'static str> {
        let mut pattern = Pattern { groups: Vec::new(), suffix: entry };
        while let Some((text, rest)) = pattern.suffix.split_once('[') {
            if pattern.groups.len() == MAX_BRACKETS {
                return Err("a host name has more than 8 pairs of brackets");
            }
            let (ranges, rest) = rest.split_once(']').ok_or("a `[` is not closed")?;
            let ranges = ranges.split(',').map(Range::parse).collect::<Result<_, _>>()?;
            pattern.groups.push((text, ranges));
            pattern.suffix = rest;
        }
        match entry.matches(']').count() == pattern.groups.len() {
            true => Ok(pattern),
            false => Err("a `]` has no `[`"),
        }
    }

    fn count(&self) -> u64 {
        let size = |range: &Range| (range.last - range.first).saturating_add(1);
        let sum = |ranges: &[Range]| ranges.iter().map(size).fold(0, u64::saturating_add);
        self.groups.iter().map(|(_, ranges)| sum(ranges)).fold(1, u64::saturating_mul)
    }

    fn longest_name(&self) -> usize {
        let digits = |ranges: &[Range]| ranges.iter().map(|it| it.format(it.last).len()).max();
        let groups = self.groups.iter().map(|(text, it)| text.len() + digits(it).unwrap_or(0));
        groups.sum::<usize>() + self.suffix.len()
    }

    fn names(&self) -> Vec<String> {
        let mut names = vec![String::new()];
        for (text, ranges) in &self.groups {
            let numbers =
                || ranges.iter().flat_map(|it| (it.first..=it.last).map(|n| it.format(n)));
            let extend = |name| numbers().map(move |number| format!("{name}{text}{number}"));
            names = names.iter().flat_map(extend).collect();
        }
        names.into_iter().map(|name| name + self.suffix).collect()
    }
}

/// Splits a list at the commas and white space that are outside brackets.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    let mut in_brackets = false;
    let is_separator = move |c: char| {
        in_brackets = c == '[' || (in_brackets && c != ']');
        !in_brackets && (c == ',' || c.is_whitespace())
    };
    list.split(is_separator).filter(|entry| !entry.is_empty())
}

/// Splits a name into its prefix and its final number. Returns `None` if the name does not end in a number.
fn split_number(name: &str) -> Option<(&str, Range)> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    Some((prefix, Range::parse(&name[prefix.len()..]).ok()?))
}

/// Adds a host name to a host list that is being compressed. A name such as `gpu3` joins the last group if that has the same
/// prefix, such as `gpu[1-2]`. Any other name starts a new group.
fn add_name(groups: &mut Vec<(String, Vec<Range>)>, name: &str) {
    let Some((prefix, number)) = split_number(name) else {
        return groups.push((name.to_owned(), Vec::new()));
    };
    let group = groups.last_mut().filter(|(known, ranges)| known == prefix && !ranges.is_empty());
    let Some((_, ranges)) = group else { return groups.push((prefix.to_owned(), vec![number])) };
    let continues = |range: &&mut Range| {
        range.last.checked_add(1).is_some_and(|next| range.format(next) == name[prefix.len()..])
    };
    match ranges.last_mut().filter(continues) {
        Some(range) => range.last = number.first,
        None => ranges.push(number),
    }
}

/// Returns the start of a host list, for an error message.
fn excerpt(list: &str) -> String {
    match list.char_indices().nth(80) {
        Some((end, _)) => format!("{}...", &list[..end]),
        None => list.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lists_expand_and_compress() {
        for (list, names) in [
            ("", ""),
            ("a", "a"),
            ("n[1-3,7],login", "n1 n2 n3 n7 login"),
            ("n[08-11]", "n08 n09 n10 n11"),
            ("n[9-10]", "n9 n10"),
            ("n[1,02]", "n1 n02"),
            ("n[2,1,1]", "n2 n1 n1"),
            ("n,n1,m2", "n n1 m2"),
            ("127.1.0.[1-2]", "127.1.0.1 127.1.0.2"),
        ] {
            assert_eq!(expand(list).unwrap().join(" "), names);
            assert_eq!(compress(names.split_whitespace()), list);
        }
        assert_eq!(expand("r[1-2]n[3,5]x b\nc,").unwrap().join(" "), "r1n3x r1n5x r2n3x r2n5x b c");
    }

    #[test]
    fn malformed_and_oversized_lists_are_refused() {
        let long = format!("{}[1-9]", "n".repeat(255));
        assert!(expand(&"[1]".repeat(8)).is_ok() && expand(&"[1]".repeat(9)).is_err());
        for list in ["n[1", "n]", "n[]", "n[a]", "n[3-1]", "n[1-]", "n[+1]", "n[[1]]", &long] {
            assert!(matches!(expand(list), Err(Error::Invalid { .. })), "{list}");
        }
        for list in ["n[0-65536]", "n[0-18446744073709551615]", "a[1-999]b[1-999]c[1-999]"] {
            assert!(matches!(expand(list), Err(Error::TooLong { .. })), "{list}");
        }
        assert_eq!(expand("n[1-65536]").unwrap().len(), 65_536);
    }

    proptest! {
        #[test]
        fn compressing_keeps_every_name(names in prop::collection::vec("[ab][019]{0,3}", 0..12)) {
            prop_assert_eq!(expand(&compress(&names)).unwrap(), names);
        }
    }
}
