//! A worker's temporary disk, and a job's minimum for it, which is Slurm's `--tmp`.
//!
//! The size is that of the whole file system, not of its free space, and jobs reserve none of it. A worker has it in a label, and a
//! job has the minimum among its node features.

use std::collections::BTreeMap;

use crate::model::Bytes;

pub const LABEL: &str = "tmp-disk";
const FEATURE_PREFIX: &str = "tmp-disk>=";

/// Returns the size in a worker's labels, or 0 if it has none.
pub fn of_worker(labels: &BTreeMap<String, String>) -> Bytes {
    labels.get(LABEL).and_then(|text| parse(text)).unwrap_or_default()
}

/// Formats a size for [`LABEL`], rounded down to whole mebibytes.
pub fn text(size: Bytes) -> String {
    format!("{}M", size.0 >> 20)
}

/// Returns the node feature that requires at least this size.
pub fn feature(minimum: Bytes) -> String {
    format!("{FEATURE_PREFIX}{}", text(minimum))
}

/// Returns the size that a node feature requires, or `None` for any other feature.
pub fn minimum(feature: &str) -> Option<Bytes> {
    parse(feature.strip_prefix(FEATURE_PREFIX)?)
}

fn parse(text: &str) -> Option<Bytes> {
    Bytes::parse(text, Bytes::from_mib(1)).ok()
}
