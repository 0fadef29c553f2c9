//! Lets a closure receive the entries of a transfer.

use std::io::Read;

use super::entry::{Entry, Sink};
use super::error::Result;

impl<F: FnMut(&Entry, &mut dyn Read) -> Result<()>> Sink for F {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        self(entry, contents)
    }
}
