//! Runs uv's installing commands, so that neither the cutoff nor the cache gives a package that the user would not get by hand.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use super::{
    build::Build,
    installed::{self, Origin},
    package_list::{self, Source},
    requirements,
    tool::{self, Tool},
    tool_cache::Layout,
    wheels,
};
use crate::shim::setup::command::{SetupError, notice};
use drigs_core::model::Collect as _;

/// Among the undated packages, stands for all.
const ALL: &str = "all packages";
/// Number of resolutions that find more undated packages, after which the index is taken to have no upload times at all.
const MAX_ROUNDS: usize = 6;
/// The files with the job's list, each with its flag and with the variable that the flag would replace.
const PINS: [(&str, &str, &str); 2] = [
    ("versions.txt", "--constraints", "UV_CONSTRAINT"),
    ("overrides.txt", "--overrides", "UV_OVERRIDE"),
];
/// The settings of a resolution that an earlier list can replace.
const SHORT_WAITS: [(&str, &str); 3] =
    [("UV_HTTP_RETRIES", "1"), ("UV_HTTP_CONNECT_TIMEOUT", "5"), ("UV_HTTP_TIMEOUT", "15")];

/// Returns a call of `uv pip install` that keeps to the job's list. Call [`write_pins`] first.
pub fn install(build: &Build<'_>) -> Tool {
    let mut tool = unpinned(build);
    for (file, flag, variable) in PINS.into_iter().filter(|it| build.dir.join(it.0).exists()) {
        let users = build
            .variable(variable)
            .into_iter()
            .flat_map(|it| it.split_whitespace())
            .map(PathBuf::from);
        tool = users.chain([build.dir.join(file)]).fold(tool, |tool, it| tool.arg(flag).arg(it));
    }
    tool
}

pub fn unpinned(build: &Build<'_>) -> Tool {
    build
        .manager("pip install")
        .arg("--python")
        .arg(build.python())
        .args(build.only_wheels.then_some("--no-build"))
}

/// Writes the files for [`install`]. While the job resolves, its list is empty.
pub fn write_pins(build: &Build<'_>) -> Result<(), SetupError> {
    let [versions, mut overrides] = [true, false]
        .map(|it| Vec::from_iter(pinned(build).filter(|pin| pin.1.is_none() == it).map(|it| it.2)));
    if build.is_on("UV_NO_BUILD_ISOLATION") {
        // uv builds last, so an extension would be built against the version that `--with` then replaces.
        overrides.extend(build.wanted.with.iter().filter(|it| it.contains("==")).cloned());
    }
    for ((file, ..), lines) in PINS.into_iter().zip([versions, overrides]) {
        // uv takes neither beside `pylock.toml`.
        match lines.is_empty() || build.is_locked && build.list.is_empty() {
            true => _ = std::fs::remove_file(build.dir.join(file)),
            false => _ = build.write(file, &lines)?,
        }
    }
    Ok(())
}

/// Calls `run`, in which [`install`] keeps to the job's list. Then installs what that has left out.
pub fn with_pins(
    build: &mut Build<'_>,
    run: &dyn Fn(&mut Build<'_>) -> Result<(), SetupError>,
) -> Result<(), SetupError> {
    write_pins(build)?;
    run(build)?;
    // An override drops the extras of its requirement, and `uv sync` takes none.
    let prefix = build.prefix();
    let present = installed::packages(&prefix)
        .filter_map(|it| Some((installed::name(&it)?, installed::origin(&it, &prefix))))
        .into_map();
    let is_missing = |(name, url, _): &(String, Option<String>, String)| match (
        present.get(name),
        url.as_deref().and_then(package_list::commit),
    ) {
        (Some(Origin::Repository(found)), Some(wanted)) => found.as_deref() != Some(wanted),
        (found, _) => found.is_none(),
    };
    let missing = Vec::from_iter(pinned(build).filter(is_missing).map(|it| it.2));
    if missing.is_empty() || pinned(build).all(|it| it.1.is_none()) {
        return Ok(());
    }
    let options =
        requirements::read(&build.path()).into_iter().filter(|it| requirements::is_option(it));
    let file = build.write("missing.txt", &Vec::from_iter(options.chain(missing)))?;
    self::run(build, unpinned(build).args(["--no-deps", "-r"]).arg(file))
}

/// Runs `uv pip install` or `uv sync`.
pub fn run(build: &Build<'_>, tool: Tool) -> Result<(), SetupError> {
    output(build, &tool, false).map(|it| tool::show(it.as_bytes()))
}

/// Like [`run`], but returns the output. If the versions are fixed, what the worker has needs no index.
pub fn output(build: &Build<'_>, tool: &Tool, is_dry_run: bool) -> Result<String, SetupError> {
    let main = Path::new(build.variable("UV_CACHE_DIR").expect("`uv::configure` sets it"));
    let call = |is_offline: bool| {
        let tool = tool.copy().args(is_offline.then_some("--offline"));
        let has_new_pages =
            !build.is_on("UV_OFFLINE") && tool.command.get_args().all(|it| it != "--offline");
        let layout = Layout::Uv { has_new_pages, has_builds: is_dry_run };
        if is_dry_run {
            return repeat(build, &tool, &wheels::view(build, main, layout)?.dir, true);
        }
        wheels::with_cache(build, (main, layout), &build.packages, &mut |it| {
            repeat(build, &tool, it, false)
        })
    };
    let is_fixed = build.is_locked || !build.list.is_empty();
    if !is_fixed || tool.command.get_args().any(|it| it == "--offline") {
        return call(false);
    }
    if build.is_offline.get() {
        return call(true).or_else(|_| call(false));
    }
    call(false).or_else(|error| match tool::is_unreachable(&error.output) {
        true => call(true).inspect(|_| build.is_offline.set(true)).or(Err(error)),
        false => Err(error),
    })
}

/// Sets the variables for the job's own calls of uv.
pub fn finish(build: &mut Build<'_>) {
    let names = Vec::from_iter(build.undated.borrow().iter().cloned()).join(", ");
    if !names.is_empty() {
        notice(&format!("an index lacks upload times, so --resolve-at is ignored for {names}"));
        build.added.remove("UV_EXCLUDE_NEWER");
    }
}

/// Returns the lines of a dry run's output that say what it would install, in the form `NAME==VERSION` or `NAME @ URL`.
pub fn planned(output: &str) -> impl Iterator<Item = String> {
    output.lines().filter_map(|it| it.strip_prefix(" + ")).map(|line| {
        match line.split_once(" (from ") {
            Some((pin, url)) => format!(
                "{} @ {}",
                pin.split("==").next().unwrap_or_default(),
                url.trim_end_matches(')')
            ),
            None => line.to_owned(),
        }
    })
}

/// Returns the name, the URL if any, and the requirement of each package in the job's list, except those from directories.
fn pinned<'a>(build: &'a Build<'_>) -> impl Iterator<Item = (String, Option<String>, String)> + 'a {
    package_list::pins(&build.list).filter_map(|pin| match pin.source {
        Source::Index => Some((pin.name.to_owned(), None, pin.line.to_owned())),
        Source::Url(url) => Some((
            pin.name.to_owned(),
            Some(url.to_owned()),
            format!("{} @ {}", pin.name, build.with_credentials(url)),
        )),
        Source::Local(_) => None,
    })
}

/// Runs `tool` with this cache until its result is the one by hand.
///
/// The cutoff hides files without an upload time (astral-sh/uv#16846), so the command is repeated with their packages exempt. It is also
/// repeated for wheels from a directory, because uv does not notice that one was rebuilt.
fn repeat(
    build: &Build<'_>,
    tool: &Tool,
    cache: &Path,
    is_dry_run: bool,
) -> Result<String, SetupError> {
    let has_cutoff = build.cutoff.is_some() && tool.has_variable("UV_EXCLUDE_NEWER");
    // Another index may have a build that uv would download in place of the hidden one.
    let mut is_probe = has_cutoff
        && !is_dry_run
        && build.list.is_empty()
        && tool.has_variable("UV_INDEX_STRATEGY");
    let (mut rounds, mut replaced, mut reinstalled) = (0, BTreeSet::new(), BTreeSet::new());
    let before = installed::versions(&build.prefix());
    loop {
        let exempt = build.undated.borrow().iter().filter(|_| has_cutoff).cloned().into_set();
        let mut call = tool.copy().args((is_probe || is_dry_run).then_some("--dry-run"));
        call.command.envs([("UV_CACHE_DIR", cache.as_os_str()), ("NO_COLOR", "1".as_ref())]);
        call.command.envs(
            SHORT_WAITS.into_iter().filter(|it| build.has_fallback && !tool.has_variable(it.0)),
        );
        match exempt.contains(ALL) {
            true => call.command.env_remove("UV_EXCLUDE_NEWER"),
            false => call
                .command
                .args(exempt.iter().map(|it| format!("--exclude-newer-package={it}=false"))),
        };
        let call = call.args(replaced.iter().map(|it| format!("--upgrade-package={it}")));
        let result =
            call.args(reinstalled.iter().map(|it| format!("--reinstall-package={it}"))).output();
        let found = undated(result.as_ref().unwrap_or_else(|it| &it.output));
        if has_cutoff && !exempt.contains(ALL) && !found.is_subset(&exempt) {
            if result.is_ok() && !is_probe && !is_dry_run && build.list.is_empty() {
                replaced.extend(found.clone());
            }
            rounds += 1;
            build.undated.replace(if rounds < MAX_ROUNDS {
                &exempt | &found
            } else {
                [ALL.to_owned()].into()
            });
            continue;
        }
        if result.is_ok() && std::mem::take(&mut is_probe) {
            continue;
        }
        let prefix = build.prefix();
        let new = installed::versions(&prefix).into_iter().filter(|it| !before.contains(it));
        let local = new
            .filter(|it| installed::origin(&it.0, &prefix) == Origin::LocalIndex)
            .filter_map(|it| installed::name(&it.0))
            .into_set();
        if result.is_err() || local.is_subset(&reinstalled) {
            return result;
        }
        reinstalled.extend(local);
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
