//! Runs uv's installing commands, so that neither the cutoff nor the cache gives a package that the user would not get by hand.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    build::Build,
    memo::Memo,
    requirements,
    tool::{self, Tool},
};
use crate::shim::setup::command::{SetupError, notice};
use drigs_client::spec::dependency_file::Manifest;
use drigs_core::model::Collect as _;

/// Among the undated packages, stands for all.
const ALL: &str = "all packages";
/// Number of resolutions that find more undated packages, after which the index is taken to have no upload times at all.
const MAX_ROUNDS: usize = 6;
/// Packages whose binary interface extensions use.
const LINKED: [&str; 4] = ["torch", "jaxlib", "tensorflow", "numpy"];

pub fn install(build: &Build<'_>) -> Tool {
    build
        .manager("pip install")
        .arg("--python")
        .arg(build.python())
        .args(build.only_wheels.then_some("--no-build"))
}

/// Runs `uv pip install` or `uv sync`.
pub fn run(build: &Build<'_>, tool: Tool) -> Result<(), SetupError> {
    output(build, &tool, false).map(|it| tool::show(it.as_bytes()))
}

/// Like [`run`], but returns the output.
///
/// The cutoff hides files without an upload time (astral-sh/uv#16846), so the command is repeated with their packages exempt.
pub fn output(build: &Build<'_>, tool: &Tool, is_dry_run: bool) -> Result<String, SetupError> {
    let memo = Memo::new(build, "undated", &());
    let has_cutoff = build.cutoff.is_some() && tool.has_variable("UV_EXCLUDE_NEWER");
    let known = memo.text().filter(|_| has_cutoff);
    let mut exempt = known.iter().flat_map(|it| it.lines()).map(String::from).into_set();
    // Another index may have a build that uv would download in place of the hidden one.
    let mut is_probe = has_cutoff && known.is_none() && tool.has_variable("UV_INDEX_STRATEGY");
    let (mut rounds, mut replaced) = (0, BTreeSet::new());
    let cache = cache_without_isolation(build);
    loop {
        let mut call = tool.copy().args((is_probe || is_dry_run).then_some("--dry-run"));
        call.command.envs(cache.iter().map(|it| ("UV_CACHE_DIR", it)));
        match exempt.contains(ALL) {
            true => call.command.env_remove("UV_EXCLUDE_NEWER"),
            false => call
                .command
                .args(exempt.iter().map(|it| format!("--exclude-newer-package={it}=false"))),
        };
        let result =
            call.args(replaced.iter().map(|it| format!("--upgrade-package={it}"))).output();
        let found = undated(result.as_ref().unwrap_or_else(|it| &it.output));
        if has_cutoff && !exempt.contains(ALL) && !found.is_subset(&exempt) {
            if result.is_ok() && !is_probe && !is_dry_run {
                replaced.extend(found.clone());
            }
            rounds += 1;
            exempt = if rounds < MAX_ROUNDS { &exempt | &found } else { [ALL.to_owned()].into() };
        } else if !std::mem::take(&mut is_probe) || result.is_err() {
            return result;
        }
        memo.set(String::from_iter(exempt.iter().map(|it| format!("{it}\n"))).as_bytes());
    }
}

/// Sets the variables for the job's own calls of uv.
pub fn finish(build: &mut Build<'_>) {
    if let Some(names) = Memo::new(build, "undated", &()).text().filter(|it| !it.is_empty()) {
        let names = names.trim().replace('\n', ", ");
        notice(&format!("an index lacks upload times, so --resolve-at is ignored for {names}"));
        build.added.remove("UV_EXCLUDE_NEWER");
    }
    if let Some(cache) = cache_for_extensions(build, None) {
        build.set("UV_CACHE_DIR", cache.display());
    }
}

/// Returns the packages of the files that uv has hidden for lack of an upload time.
fn undated(output: &str) -> BTreeSet<String> {
    let package = |line: &str| {
        let file =
            line.split_once(" is missing an upload date")?.0.rsplit(' ').next()?.trim_matches('`');
        let parts =
            if file.ends_with(".whl") { file.split_once('-') } else { file.rsplit_once('-') };
        requirements::name(parts?.0)
    };
    output.lines().filter_map(package).into_set()
}

fn cache_without_isolation(build: &Build<'_>) -> Option<PathBuf> {
    let manifest = Manifest::read(Path::new("."), build.file).ok();
    let settings = manifest.map(|it| it.list(&["tool", "uv"]).concat()).unwrap_or_default()
        + &fs::read_to_string(build.project_dir().join("uv.toml")).unwrap_or_default();
    // With that setting, one command installs the extension and what it is built against.
    let key = settings.contains("no-build-isolation").then_some(&build.key);
    (key.is_some() || build.is_on("UV_NO_BUILD_ISOLATION"))
        .then(|| cache_for_extensions(build, key))?
}

/// uv reuses a built wheel whatever it was built against. Returns a cache for `key` and the installed versions of [`LINKED`] and
/// `--with`, which shares everything but such wheels with the user's main one.
fn cache_for_extensions(build: &Build<'_>, key: Option<&String>) -> Option<PathBuf> {
    let main = Path::new(build.added.get("UV_CACHE_DIR")?);
    let mut installed = requirements::freeze(build);
    let names = LINKED.into_iter().chain(build.wanted.with.iter().map(String::as_str));
    let pins =
        names.filter_map(|it| installed.remove(&requirements::name(it)?)).chain(key.cloned());
    let pins = pins.reduce(|all, it| format!("{all} {it}"))?;
    let dir = build.cache.join("uv-builds").join(&blake3::hash(pins.as_bytes()).to_hex()[..16]);
    // After an error, uv makes its own directories, or reports why it cannot.
    if !dir.exists() && fs::create_dir_all(&dir).is_ok() {
        for entry in main.read_dir().into_iter().flatten().flatten() {
            if !entry.file_name().to_string_lossy().starts_with("sdists") {
                let _ = symlink(entry.path(), dir.join(entry.file_name()));
            }
        }
    }
    Some(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_names_its_package() {
        for file in ["a_b-2.9+cpu-cp310-cp310-linux_x86_64.whl", "A-b-4.0.tar.gz", "`a.b-1.zip`"] {
            let output = format!(
                "warning: {file} is missing an upload date, but user provided: 2026\n + c-d==1"
            );
            assert_eq!(Vec::from_iter(undated(&output)), ["a-b"]);
        }
    }
}
