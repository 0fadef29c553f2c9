//! Finds the cause of a failed build, and its remedy, in a tool's output. Nothing but the message depends on this.
//!
//! A hint quotes no more of the output than a module's name, because only the job's output has its secrets masked.

/// For output that shows no known cause, so that any remedy would be a guess.
const UNKNOWN: &str = "the job's output has the cause";
const OLDER: &str = "try the Python of its time, such as --python 3.8, and if that is not enough, also --resolve-at with its date";

/// Returns the hint for a build from the dependency file `file`.
pub fn find(output: &str, file: &str) -> Option<String> {
    // Tools wrap their lines.
    let text = Vec::from_iter(output.split_whitespace()).join(" ");
    let has = |phrases: &str| phrases.split('|').any(|it| text.contains(it));
    let after = |phrase: &str| Some(text.rsplit_once(phrase)?.1);
    let module = after("No module named '")
        .and_then(|it| it.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next());
    let tags =
        after("following Python ABI tag").into_iter().flat_map(|it| it.split("`cp3").skip(1));
    let minor = tags
        .filter_map(|it| it.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u32>().ok())
        .max();
    Some(match () {
        () if text.is_empty() => return None,
        () if has("No space left on device|Disk quota exceeded") => "the worker's disk is full; see `drigs status`".into(),
        () if has("needs to be updated|not up-to-date|changed significantly|is out-of-date|run `pdm lock`|Lockfile is not compatible|lock file is not compatible") => stale(file),
        () if file.contains("pylock.") && has("index lookups were disabled") => stale(file),
        () if has("is not specified.|groups not in lockfile|is not defined in|extra not found") => "the project or its lock has no such extra; correct --extra".into(),
        () if has("python-build-standalone|No interpreter found|No download found") => "this worker lacks the Python version and cannot download it; install it there, or choose another with --python".into(),
        () if has("Git operation failed|Failed to clone") => "the worker cannot fetch a dependency from Git; check its address, and pass credentials with --secret".into(),
        () if super::tool::is_unreachable(output) => "the worker cannot reach the package index; check its network, or pass a proxy with -e https_proxy=URL".into(),
        () if has("invalid peer certificate|SSL certificate|CERTIFICATE_VERIFY_FAILED") => "the worker does not trust the certificate of the package index; add its authority to that machine's certificates".into(),
        () if has("missing on the system") => "a package needs a GPU driver or system library that this worker lacks, which the output names; choose a worker with -G, --min-cuda or -l".into(),
        () if has("noarch not loaded") => "a channel does not exist or needs credentials; correct `channels`".into(),
        () if has("Could not solve for environment specs|Error parsing MatchSpec") => "the conda packages cannot all be installed; correct the names, versions or channels that the output shows".into(),
        () if file.ends_with(".yml") || file.ends_with(".yaml") => UNKNOWN.into(),
        () if has("missing an upload date|has no publish time") => "the index has no upload times, which your `exclude-newer` needs; add -e UV_EXCLUDE_NEWER=false".into(),
        () if has("unable to detect version") => "the package takes its version from Git; submit from the root of a clone, or add -e SETUPTOOLS_SCM_PRETEND_VERSION=1.0".into(),
        () if has("filtered by `exclude-newer") => "a required package or build tool is newer than --resolve-at; give a later date, or `now`".into(),
        () if has("Distribution not found at") && has("/conda/feedstock_root/|/conda-bld/|/croot/|file:///tmp/build/|/ci/|/ci_3") => "`pip freeze` wrote the paths at which conda's packages were built; write the file with `pip list --format=freeze`, or use `conda env export >environment.yml`".into(),
        () if has("no such comparison operator \"=\"|error: Unexpected '_'|error: Unexpected '@'") => "a requirement has conda's syntax; pip needs `==`, and conda's packages need the file of `conda env export >environment.yml`".into(),
        () if output.lines().any(|it| (it.contains(" ../") || it.contains("'../")) && (it.contains("No such file") || it.contains("doesn't match any files"))) => "the build reads a file above its directory, which is not in the upload; submit from a directory that contains it, and name the project with --project-file".into(),
        () if has("Distribution not found at") => "a dependency's path is not in the upload; submit from a directory that contains it, and name the project with --project-file".into(),
        () if has("error: Failed to parse|error: Couldn't parse|error: Unexpected '") => "a requirement or file has a syntax error, which the output shows; --with takes commas between packages".into(),
        () if has("Error parsing included file") => "a file that `-r` or `-c` includes is invalid or not in the upload; correct it, or add it with --files".into(),
        () if has("'sklearn' PyPI package") => "`sklearn` is an old name; require scikit-learn, or add -e SKLEARN_ALLOW_DEPRECATED_SKLEARN_PACKAGE_INSTALL=True".into(),
        () if minor.is_some() => format!("a required version has no build for this Python; add --python 3.{}", minor?),
        () if has("does not satisfy Python|Python requirement|not supported by the project|not allowed by the project|requires a different Python|requires Python|lock targets") => "the project needs another Python version, which the output names; choose it with --python".into(),
        () if has("'pkg_resources'|'distutils|named 'imp'|ImpImporter|use_2to3|SafeConfigParser|cython_sources|must be a string") => format!("a package is too old for today's build tools; {OLDER}"),
        () if module.is_some() && has("backend") => format!("a package imports `{0:.64}` while it is built; add --with {0:.64} -e UV_NO_BUILD_ISOLATION=1", module?),
        () if has("Python.h: No such") => "the worker's Python has no header files; add -e UV_MANAGED_PYTHON=1, which downloads one that has".into(),
        () if has("CUDA_HOME|cc' failed: No such|Unknown compiler") => "a package needs a compiler that this worker lacks; choose a worker with -l, or an image with --container".into(),
        () if has("Failed to download and build|not supporting PEP 517") || has("Failed to build") && !has("@ file://") => format!("a dependency does not build from source; if the project is old, {OLDER}"),
        () if has("build backend returned an error|Failed to build") => "the project's own build, such as its setup.py, stops with an error; correct that, or choose a requirements file with --project-file".into(),
        () if has("was not found in the package registry|No candidates were found") => "a package is not in the index; correct its name, or add its index with -e UV_INDEX=URL".into(),
        () if has("No solution found") => "the requirements cannot all be met; correct them, or choose another Python with --python or another file with --project-file".into(),
        () => UNKNOWN.into(),
    })
}

/// Returns the hint for an outdated lock.
pub fn stale(file: &str) -> String {
    let without = "or install without it by naming another file with --project-file";
    let remedy = match file.rsplit('/').next().unwrap_or(file) {
        "poetry.lock" => format!("run `poetry lock`, {without}"),
        "pdm.lock" => format!("run `pdm lock`, {without}"),
        "Pipfile.lock" => format!("run `pipenv lock`, {without}"),
        "pixi.lock" => "run `pixi lock`".into(),
        name if name.starts_with("pylock.") => format!("export it again, {without}"),
        name if name.ends_with(".py") => format!("run `uv lock --script {file}`"),
        _ => "run `uv lock`".into(),
    };
    format!("the lock is out of date; {remedy}")
}
