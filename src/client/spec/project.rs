//! Parses the values of the flags and job file keys for projects and datasets.

use crate::spec::{remote::relative_path, value::Parsed};
use drigs_core::model::{
    CudaVersion, DatasetUse, GitHistory, JobSpec, ParseIdError, ParseUnitError,
};

/// Parses `[USER/]NAME[@VERSION][=DIR]`.
pub fn dataset(text: &str) -> Parsed<DatasetUse> {
    let (reference, dir) = text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b)));
    let reference = reference.parse().map_err(|error: ParseIdError| error.to_string())?;
    Ok(DatasetUse { reference, dir: dir.map(relative_path).transpose()?, resolved: None })
}

/// Parses a CUDA version. `none` gives version 0, which requires nothing.
pub fn cuda(text: &str) -> Parsed<CudaVersion> {
    match text {
        "none" => Ok(CudaVersion::NONE),
        _ => text.parse().map_err(|error: ParseUnitError| error.to_string()),
    }
}

pub fn set_min_cuda(spec: &mut JobSpec, version: CudaVersion) {
    spec.project_mut().min_cuda = Some(if version.major > 0 { version } else { CudaVersion::NONE });
}

pub fn cuda_text(version: CudaVersion) -> String {
    if version == CudaVersion::NONE { String::from("none") } else { version.to_string() }
}

/// Splits lists of names or requirements at their commas, except those in `a[b,c]` and `a>1,<2`.
pub fn names(texts: &[String]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for part in texts.iter().flat_map(|it| it.split(',')) {
        let is_bound = part.trim_start().starts_with(['<', '>', '=', '!', '~']);
        match names.last_mut() {
            Some(last) if is_bound || last.rfind('[') > last.rfind(']') => {
                *last += &format!(",{part}")
            }
            _ => names.push(part.trim().to_owned()),
        }
    }
    names
}

pub fn history(text: &str) -> Parsed<GitHistory> {
    serde_json::from_str(text)
        .map_err(|error| format!("is not the JSON that `drigs submit` writes: {error}"))
}
