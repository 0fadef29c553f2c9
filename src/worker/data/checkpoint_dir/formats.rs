//! Recognizes truncated checkpoint files without reading them in full.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::names::{has_extension, is_weights};

/// The file that Hugging Face's `Trainer` writes last into a checkpoint.
pub const TRAINER_STATE: &str = "trainer_state.json";
/// The file that `torch.distributed.checkpoint` writes last, beside the `.distcp` files of all ranks.
pub const DCP_METADATA: &str = ".metadata";
/// The file that Accelerate's `save_state` writes after the models and optimizers.
pub const ACCELERATE_STATE: &str = "random_states_0.pkl";
/// Size of a ZIP archive's end record without its comment (PKWARE APPNOTE, section 4.3.16).
const ZIP_END_BYTES: usize = 22;
const MAX_HEADER_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Integrity {
    Truncated,
    /// The file's format does not show whether it was written completely.
    Unknown,
    Complete,
}

/// Opens a file of the checkpoint directory.
pub type Open<'a> = &'a dyn Fn(&Path) -> io::Result<File>;

/// Whether `dir` has the name of a checkpoint of Hugging Face's `Trainer`.
pub fn is_trainers(dir: &Path) -> bool {
    dir.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"checkpoint-"))
}

/// Checks the file at `path`, and that its save has the file which comes last. Only the first node writes that of a distributed save.
pub fn check_part(path: &Path, open: Open<'_>, is_first_node: bool) -> Integrity {
    let lacks = |name: &str| open(&path.with_file_name(name)).is_err();
    if (path.parent().is_some_and(is_trainers)
        && path.ends_with("training_args.bin")
        && lacks(TRAINER_STATE))
        || (is_first_node && has_extension(path, &["distcp"]) && lacks(DCP_METADATA))
    {
        return Integrity::Truncated;
    }
    open(path)
        .and_then(|it| Ok(check(path, &it, it.metadata()?.len())))
        .unwrap_or(Integrity::Unknown)
}

/// Returns the file beside `path` with which Accelerate or `torch.distributed.checkpoint` ends a save, if that is older.
pub fn awaited_end(path: &Path, open: Open<'_>) -> Option<PathBuf> {
    let last = match path.file_name()?.to_str()? {
        "model.safetensors" | "pytorch_model.bin" | "optimizer.bin" => {
            let custom = (0..).map(|it| path.with_file_name(format!("custom_checkpoint_{it}.pkl")));
            custom
                .take_while(|it| open(it).is_ok())
                .last()
                .unwrap_or_else(|| path.with_file_name(ACCELERATE_STATE))
        }
        name if name.ends_with(".distcp") => path.with_file_name(DCP_METADATA),
        _ => return None,
    };
    let time = |it: &Path| open(it).and_then(|it| it.metadata()?.modified()).ok();
    (time(&last)? < time(path)?).then_some(last)
}

fn check(path: &Path, file: &File, size: u64) -> Integrity {
    match is_complete(path, file, size) {
        Ok(Some(true)) => Integrity::Complete,
        Ok(Some(false)) => Integrity::Truncated,
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Integrity::Truncated,
        Ok(None) | Err(_) => Integrity::Unknown,
    }
}

fn is_complete(path: &Path, file: &File, size: u64) -> io::Result<Option<bool>> {
    let last = |count: u64| read(file, size.saturating_sub(count), count.min(size));
    if path.ends_with(TRAINER_STATE) {
        let end = last(16)?;
        let end = end.trim_ascii_end();
        // In indented JSON, only the final closing brace starts a line, so it shows that the file is complete.
        return Ok(Some(end.ends_with(b"}") && !end.ends_with(b" }")));
    }
    if path.extension().is_some_and(|it| it == "safetensors") {
        return is_complete_safetensors(file, size);
    }
    // `torch.save`, `numpy.savez` and Keras write ZIP archives.
    if read(file, 0, size.min(4))? == b"PK\x03\x04" {
        let end = last(ZIP_END_BYTES as u64 + u64::from(u16::MAX))?;
        let is_end_record = |(comment, record): (usize, &[u8])| {
            record.starts_with(b"PK\x05\x06") && record.ends_with(&(comment as u16).to_le_bytes())
        };
        return Ok(Some(end.windows(ZIP_END_BYTES).rev().enumerate().any(is_end_record)));
    }
    // A pickle ends with its STOP code. Other formats only begin with a pickle.
    if matches!(read(file, 0, size.min(2))?[..], [0x80, 4 | 5]) && last(1)? == b"." {
        return Ok(Some(true));
    }
    // A rank that has nothing to save writes an empty `.distcp` file.
    let needs_data = is_weights(path) && path.extension().is_some_and(|it| it != "distcp");
    Ok((size == 0 && needs_data).then_some(false))
}

/// Whether a safetensors file contains all the byte ranges that its header lists; `None` if the header is too large to check. The
/// format is the length of a JSON header, the header, and then the tensor data.
fn is_complete_safetensors(file: &File, size: u64) -> io::Result<Option<bool>> {
    #[derive(Deserialize)]
    struct Tensor {
        #[serde(default)]
        data_offsets: (u64, u64),
    }
    let mut length = [0; 8];
    file.read_exact_at(&mut length, 0)?;
    let length = u64::from_le_bytes(length);
    if length > MAX_HEADER_BYTES {
        return Ok(None);
    }
    let tensors: BTreeMap<String, Tensor> = serde_json::from_slice(&read(file, 8, length)?)?;
    let end = tensors.values().map(|tensor| tensor.data_offsets.1).max().unwrap_or(0);
    Ok(Some(end.saturating_add(8 + length) <= size))
}

fn read(file: &File, offset: u64, count: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; count as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_prefix_of_a_file_counts_as_complete() {
        let header = br#"{"__metadata__":{"format":"pt"},"w":{"dtype":"U8","shape":[3],"data_offsets":[0,3]}}"#;
        let files = [
            (
                "model.safetensors",
                [&(header.len() as u64).to_le_bytes()[..], header, b"abc"].concat(),
            ),
            ("model.pt", [&b"PK\x03\x04 data PK\x05\x06"[..], &[0; 16], b"\x02\x00hi"].concat()),
            (TRAINER_STATE, b"{\n  \"a\": {\n    \"b\": 1\n  }\n}".to_vec()),
        ];
        for (name, bytes) in files {
            let (path, size) = (Path::new(name), bytes.len() as u64);
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(&bytes, 0).unwrap();
            assert_eq!(check(path, &file, size), Integrity::Complete, "{name}");
            for size in (4..size).rev().chain([0]) {
                file.set_len(size).unwrap();
                assert_eq!(check(path, &file, size), Integrity::Truncated, "{name}: {size}");
            }
        }
    }
}
