//! Entries in memory.

use std::{fmt::Debug, io::Read, path::Path};

use crate::blob::{Entry, Kind, Result, Sink, copy_contents};

pub type Item = (Entry, Vec<u8>);

impl Sink for Vec<Item> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        let mut bytes = Vec::new();
        copy_contents(entry, contents, &mut |data| {
            bytes.extend_from_slice(data);
            Ok(())
        })?;
        self.push((Entry::new(&entry.path, entry.kind.clone()), bytes));
        Ok(())
    }
}

pub fn file(path: impl AsRef<Path>, data: impl Into<Vec<u8>>) -> Item {
    let data = data.into();
    let kind = Kind::File { size: data.len() as u64, executable: false };
    (Entry::new(path.as_ref(), kind), data)
}

pub fn link(path: &str, target: &str) -> Item {
    (Entry::new(path, Kind::Symlink { target: target.into() }), Vec::new())
}

pub fn directory(path: &str) -> Item {
    (Entry::new(path, Kind::Directory), Vec::new())
}

/// Returns the entries of the golden tree: one of each kind, in sorted order.
pub fn sample() -> Vec<Item> {
    use std::os::unix::ffi::OsStrExt as _;
    let script = Entry::new("run", Kind::File { size: 2, executable: true });
    vec![
        directory("empty"),
        directory("out"),
        link("out/latest", "model"),
        file("out/model", "weights ".repeat(100)),
        (script, b"#!".to_vec()),
        file(std::ffi::OsStr::from_bytes(b"\xff\n"), ""),
    ]
}

pub fn add_all(items: &[Item], sink: &mut dyn Sink) -> Result<()> {
    items.iter().try_for_each(|(entry, data)| sink.add(entry, &mut &data[..]))
}

/// Returns reproducible, incompressible bytes.
pub fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// Returns every proper prefix of `bytes`, and a copy with each byte inverted.
pub fn damaged(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.len()).flat_map(|at| {
        let mut inverted = bytes.to_vec();
        inverted[at] ^= 0xff;
        [bytes[..at].to_vec(), inverted]
    })
}

#[track_caller]
pub fn assert_fails<T: Debug>(result: Result<T>, text: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(text), "expected `{text}` in: {message}");
}
