//! Finds the packages that the pip of a conda environment would install now.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::{
    build::Build,
    installed,
    package_list::{self, with_fragment},
    pip_call::{self, pip},
    requirements,
    store::{children, file_name},
    tool::Tool,
};
use crate::shim::setup::command::{SetupError, cannot};
use drigs_core::model::Collect as _;

/// The only line of a list that pip cannot tell.
pub const UNKNOWN: &str = "# pip before 20.1 does not record URLs";
/// The first version with `--dry-run` and `--report`.
const REPORTS: (u32, u32) = (22, 2);
const RECORDS_URLS: (u32, u32) = (20, 1);

/// Whether the pip in a `list` of conda packages must install packages in order to tell which they are.
pub fn must_install(list: &[String]) -> bool {
    list.iter()
        .find_map(|it| parse_version(it.strip_prefix("pip=")?))
        .is_some_and(|it| it < REPORTS)
}

/// Returns the major and minor version of the environment's pip.
pub fn version(prefix: &Path) -> Option<(u32, u32)> {
    let mut names = installed::sites(prefix).flat_map(|it| children(&it));
    names.find_map(|it| parse_version(file_name(&it).strip_prefix("pip-")?))
}

/// Returns the list for these `lines` of a requirements file. `install` returns a call of `pip install`.
pub fn resolve(
    build: &Build<'_>,
    lines: &[String],
    install: &dyn Fn() -> Tool,
) -> Result<Vec<String>, SetupError> {
    let version = version(&build.prefix());
    let found = pip_call::with_file(build, lines, &|file| {
        if version >= Some(REPORTS) {
            return dry_run(build, &|| install().arg("-r").arg(file));
        }
        if version < Some(RECORDS_URLS)
            && requirements::read(file)
                .iter()
                .any(|it| it.contains("://") && !requirements::is_option(it))
        {
            return Ok(vec![UNKNOWN.to_owned()]);
        }
        let freeze = || pip(build, "freeze").arg("--all").read();
        let before = freeze()?;
        pip_call::run(build, &|| install().arg("-r").arg(file))?;
        let (before, after) = (before.lines().into_set(), freeze()?);
        Ok(after
            .lines()
            .filter(|it| !before.contains(it) && !it.starts_with('#'))
            .map(|it| frozen(build, it))
            .collect())
    })?;
    Ok(package_list::merge(&found))
}

/// See <https://pip.pypa.io/en/stable/reference/installation-report/>.
fn dry_run(build: &Build<'_>, install: &dyn Fn() -> Tool) -> Result<Vec<String>, SetupError> {
    let path = build.dir.join("report.json");
    pip_call::with_cutoff(build, &|| {
        install().args(["--dry-run", "--quiet", "--report"]).arg(&path)
    })?;
    let report = fs::read(&path).and_then(|it| Ok(serde_json::from_slice::<Value>(&it)?));
    let (report, mut lines) = (report.map_err(|error| cannot("read", &path, &error))?, Vec::new());
    for item in report["install"].as_array().into_iter().flatten() {
        let text = |path: &str| item.pointer(path).and_then(Value::as_str);
        let name = text("/metadata/name").and_then(requirements::name).unwrap_or_default();
        let (url, hash) = (
            text("/download_info/url").unwrap_or_default(),
            text("/download_info/archive_info/hash"),
        );
        if item["is_direct"] != true {
            lines.push(format!("{name}=={}", text("/metadata/version").unwrap_or_default()));
            // A wheel in a directory can be rebuilt with the same version.
            lines.extend(
                hash.filter(|_| url.starts_with("file:")).map(|it| format!("# {name} has {it}")),
            );
            continue;
        }
        let mut url = match text("/download_info/vcs_info/vcs")
            .zip(text("/download_info/vcs_info/commit_id"))
        {
            Some((vcs, commit)) => format!("{vcs}+{url}@{commit}"),
            None => clone_url(build, url)?.unwrap_or_else(|| url.to_owned()),
        };
        let subdirectory =
            text("/download_info/subdirectory").map(|it| format!("subdirectory={it}"));
        hash.into_iter()
            .chain(subdirectory.as_deref())
            .for_each(|it| url = with_fragment(&url, it));
        let editable =
            if item["download_info"]["dir_info"]["editable"] == true { "-e " } else { "" };
        lines.push(format!("{editable}{}", line(build, &name, &url)));
    }
    Ok(lines)
}

/// Returns the repository and commit of an editable package, if `url` is that of a clone which pip has made.
fn clone_url(build: &Build<'_>, url: &str) -> Result<Option<String>, SetupError> {
    let clones = build
        .variable("PIP_SRC")
        .map_or_else(|| build.prefix().join("src"), PathBuf::from)
        .canonicalize()
        .ok();
    let dir = package_list::local_path(url).and_then(|it| it.canonicalize().ok());
    let Some((dir, _)) = dir.zip(clones).filter(|(dir, clones)| dir.starts_with(clones)) else {
        return Ok(None);
    };
    let git = |words: &str| {
        build
            .tool("git", "-C")
            .arg(&dir)
            .args(words.split(' '))
            .read()
            .map(|it| it.trim().to_owned())
    };
    let (remote, below) = (git("config remote.origin.url")?, git("rev-parse --show-prefix")?);
    let remote = if remote.starts_with('/') { format!("file://{remote}") } else { remote };
    let url = format!("git+{remote}@{}", git("rev-parse HEAD")?);
    Ok(Some(if below.is_empty() {
        url
    } else {
        with_fragment(&url, &format!("subdirectory={}", below.trim_end_matches('/')))
    }))
}

/// Converts a line of `pip freeze`.
fn frozen(build: &Build<'_>, text: &str) -> String {
    match (text.strip_prefix("-e "), text.split_once(" @ ")) {
        (Some(place), _) => {
            let (place, fragment) = place.split_once("#egg=").unwrap_or((place, ""));
            let (name, rest) = fragment.split_once('&').unwrap_or((fragment, ""));
            let url =
                if place.starts_with('/') { format!("file://{place}") } else { place.to_owned() };
            let url = if rest.is_empty() { url } else { with_fragment(&url, rest) };
            format!(
                "-e {}",
                line(build, if name.is_empty() { file_name(place.as_ref()) } else { name }, &url)
            )
        }
        (None, Some((name, url))) => line(build, name, url),
        (None, None) => text
            .split_once("==")
            .and_then(|(name, it)| Some(format!("{}=={it}", requirements::name(name)?)))
            .unwrap_or_else(|| text.to_owned()),
    }
}

fn line(build: &Build<'_>, name: &str, url: &str) -> String {
    package_list::line(name, url, &Vec::from_iter(std::env::current_dir()), &build.inputs.private)
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|it: char| !it.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next().and_then(Result::ok).unwrap_or(0)))
}
