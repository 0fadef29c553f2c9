//! Replaces secret values in a job's output with asterisks, so that they reach no log file, log tail or backup.

use std::sync::Arc;

/// Minimum length in bytes of a secret that is masked. Shorter values also occur in ordinary output.
const MIN_LEN: usize = 6;

/// A streaming filter that masks secrets in one output pipe, without changing the output's length. Each line of a secret is masked
/// separately, so the filter never delays a complete line.
#[derive(Clone, derive_more::Debug)]
#[debug("Masker {{ .. }}")]
pub struct Masker {
    /// The lines of all secrets, grouped by their first byte.
    patterns: Arc<Vec<Vec<Vec<u8>>>>,
    /// The latest output bytes, which are held back because they may be the start of a secret.
    pending: Vec<u8>,
    /// Number of bytes at the start of the buffered output that are part of a secret which has already been matched. They are
    /// replaced with asterisks when the buffer is released.
    covered: usize,
}

impl Masker {
    /// Returns a filter for the given secret values, or `None` if none is long enough to mask.
    pub fn new<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Option<Masker> {
        let mut patterns = vec![Vec::new(); 256];
        let lines = values.into_iter().flat_map(|value| value.split(|byte| *byte == b'\n'));
        for line in lines.map(<[u8]>::trim_ascii).filter(|line| line.len() >= MIN_LEN) {
            patterns[usize::from(line[0])].push(line.to_vec());
        }
        let is_needed = patterns.iter().any(|group| !group.is_empty());
        is_needed.then(|| Masker { patterns: Arc::new(patterns), pending: Vec::new(), covered: 0 })
    }

    /// Takes the job's next output bytes, and returns them with secrets masked. Holds back a suffix that may be the start of a
    /// secret.
    pub fn push(&mut self, input: &[u8]) -> Vec<u8> {
        self.pending.extend_from_slice(input);
        self.drain(false)
    }

    /// Returns the bytes that were held back as the possible start of a secret. Call it at the end of the output.
    pub fn finish(&mut self) -> Vec<u8> {
        self.drain(true)
    }

    /// Like [`Self::mask_text`], for a job that may have no secrets.
    pub fn mask(masker: Option<&Masker>, text: String) -> String {
        masker.map(|it| it.mask_text(&text)).unwrap_or(text)
    }

    /// Masks the secrets in a complete text.
    pub fn mask_text(&self, text: &str) -> String {
        let mut own = Masker { patterns: self.patterns.clone(), pending: text.into(), covered: 0 };
        String::from_utf8_lossy(&own.drain(true)).into_owned()
    }

    fn drain(&mut self, at_end: bool) -> Vec<u8> {
        let mut output = Vec::with_capacity(self.pending.len());
        'input: for (offset, &byte) in self.pending.iter().enumerate() {
            let rest = &self.pending[offset..];
            for pattern in &self.patterns[usize::from(byte)] {
                if rest.starts_with(pattern) {
                    self.covered = self.covered.max(pattern.len());
                } else if !at_end && pattern.starts_with(rest) {
                    break 'input;
                }
            }
            output.push(if self.covered > 0 { b'*' } else { byte });
            self.covered = self.covered.saturating_sub(1);
        }
        self.pending.drain(..output.len());
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(values: &[&str], input: &str, expected: &str) {
        for size in 1..=input.len() {
            let mut masker = Masker::new(values.iter().map(|it| it.as_bytes())).unwrap();
            let mut output: Vec<u8> =
                input.as_bytes().chunks(size).flat_map(|it| masker.push(it)).collect();
            output.extend(masker.finish());
            assert_eq!(String::from_utf8(output).unwrap(), expected, "in writes of {size} bytes");
        }
    }

    #[test]
    fn masks_values_however_the_output_is_split() {
        check(&["s3cret"], "s3s3cret, s3cret s3cre", "s3******, ****** s3cre");
        check(&["abcdef", "defghi"], "<abcdefghi>", "<*********>");
        check(&["abcdefgh", "abcdef"], "abcdefgh abcdefg", "******** ******g");
        check(&["{\n  line-1\r\nline-2\n}"], "{ line-2\r\nline-1 }", "{ ******\r\n****** }");
    }

    #[test]
    fn delays_only_a_possible_start_of_a_secret() {
        let mut masker = Masker::new(["s3cret".as_bytes()]).unwrap();
        assert_eq!(masker.push(b"50% s3"), b"50% ");
        assert_eq!(masker.push(b"\n"), b"s3\n");
        assert!(Masker::new(["short".as_bytes()]).is_none());
    }
}
