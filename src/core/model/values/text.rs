//! Reads text that an editor or spreadsheet saved, whose encoding, line endings and number format can vary.

/// A file is in an unsupported encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not UTF-8 text; save the file with UTF-8 encoding")]
pub struct DecodeError {
    /// Line of the first invalid character, counted from 1.
    pub line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which PowerShell and Excel write. The text has no byte order mark.
///
/// # Errors
/// The bytes are in another encoding. Legacy code pages cannot be told apart reliably, so none is guessed.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let bytes = strip_bom(bytes);
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => str::from_utf8(bytes)
            .map(str::to_owned)
            .map_err(|error| error_after(&bytes[..error.valid_up_to()])),
    }
}

/// Like [`decode`], for a file that may have any encoding. What is not UTF-8 becomes U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> String {
    decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(strip_bom(bytes)).into_owned())
}

/// Removes the UTF-8 byte order mark, which an editor can have added more than once.
pub fn strip_bom(mut bytes: &[u8]) -> &[u8] {
    while let Some(rest) = bytes.strip_prefix("\u{feff}".as_bytes()) {
        bytes = rest;
    }
    bytes
}

fn decode_utf16(bytes: &[u8], code_unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, odd_byte) = bytes.as_chunks();
    let mut text = String::new();
    for character in char::decode_utf16(pairs.iter().copied().map(code_unit)) {
        let character = character.map_err(|_| error_after(text.as_bytes()))?;
        text.push(character);
    }
    if odd_byte.is_empty() { Ok(text) } else { Err(error_after(text.as_bytes())) }
}

fn error_after(valid: &[u8]) -> DecodeError {
    DecodeError { line: valid.split(|byte| *byte == b'\n').count() }
}

/// Converts CRLF and CR to LF, and removes a Markdown code fence around the text. Line numbers do not change.
pub fn normalize(text: &str) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    without_code_fence(&text).unwrap_or(text)
}

fn without_code_fence(text: &str) -> Option<String> {
    let (before, rest) = text.trim_end().strip_suffix("```")?.split_once("```")?;
    let (_language, body) = rest.split_once('\n')?;
    before.trim().is_empty().then(|| format!("{before}\n{body}"))
}

/// Cuts the middle out of a long text, such as an error message that quotes an oversized value.
pub fn shorten(message: String) -> String {
    const KEPT_CHARS: usize = 400;
    let start = message.char_indices().nth(KEPT_CHARS);
    match start.zip(message.char_indices().nth_back(KEPT_CHARS)) {
        Some(((start, _), (end, _))) if start < end => {
            format!("{}[...]{}", &message[..start], &message[end..])
        }
        Some(_) | None => message,
    }
}

/// Parses a whole number from 0 to 2^53, also in the forms `12.0` and `1.2e3`.
///
/// Rejects `1.000`, which means one in some locales and a thousand in others.
pub fn whole_number<T: TryFrom<u64>>(text: &str) -> Option<T> {
    const MAX_EXACT: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
    let number: f64 = text.parse().ok()?;
    if has_thousands_separators(text)
        || number.fract() != 0.0
        || !(0.0..MAX_EXACT).contains(&number)
    {
        return None;
    }
    T::try_from(number as u64).ok()
}

/// Whether `text` looks like `1,200`, `1.200.000` or `1 200`.
pub fn has_thousands_separators(text: &str) -> bool {
    let groups: Vec<&str> = text.split([',', '.', '\'', ' ', '\u{a0}', '\u{202f}']).collect();
    groups.len() > 1
        && !text.starts_with('0')
        && (1..=3).contains(&groups[0].len())
        && groups[1..].iter().all(|group| group.len() == 3)
        && groups.iter().all(|group| group.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_utf16_and_locates_other_encodings() {
        assert_eq!(decode(b"\xff\xfea\0\xe9\0").unwrap(), "aé");
        assert_eq!(decode(b"\xfe\xff\0a\0\xe9").unwrap(), "aé");
        assert_eq!(decode(b"\xff\xfe\n\0a"), Err(DecodeError { line: 2 }));
        assert_eq!(decode(b"a\nb\ncaf\xe9\n"), Err(DecodeError { line: 3 }));
    }

    #[test]
    fn only_a_leading_byte_order_mark_is_removed() {
        assert_eq!(decode("\u{feff}a\u{feff}".as_bytes()).unwrap(), "a\u{feff}");
        assert_eq!(decode(b"\xef\xbb\xbfa\n\xe9"), Err(DecodeError { line: 2 }));
        assert_eq!(decode_lossy(b"\xef\xbb\xbfcaf\xe9"), "caf\u{fffd}");
    }

    #[test]
    fn normalizing_keeps_line_numbers() {
        assert_eq!(normalize("```yaml\r\na\rb\n```\n"), "\na\nb\n");
        assert_eq!(normalize("a: |\n ```\n b\n ```"), "a: |\n ```\n b\n ```");
    }

    #[test]
    fn whole_numbers() {
        for text in ["1200", "1200.0", "1200.000", "1.2E+03"] {
            assert_eq!(whole_number(text), Some(1200u32), "{text}");
        }
        for text in ["", "1.000", "1,200", "1.5", "-1", "NaN", "inf", "5e9"] {
            assert_eq!(whole_number::<u32>(text), None, "{text}");
        }
    }
}
