# shellcheck shell=bash
# Settings for .ci/run and .ci/extended. Source this file in the repository's top directory.

command -v cargo >/dev/null || { echo "cargo is missing: install Rust 1.89 or later (https://rustup.rs)" >&2 && exit 1; }
command -v cc >/dev/null || { echo "a C compiler is missing: apt-get install gcc" >&2 && exit 1; }

export CARGO_TERM_COLOR=never
# For the builds of earlier releases, whose own profile has line numbers.
export CARGO_PROFILE_DEV_DEBUG=${CARGO_PROFILE_DEV_DEBUG:-false}
# Most integration tests wait for other processes rather than compute.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-3}

# `cargo test` alone has fixed seeds. Here, the simulations also run some that follow from the Rust code, and the property tests use one.
# Comments and white space do not count, so rewording or committing code that has passed brings no untried cases.
if [ -z "${DRIGS_TEST_SEED:-}" ] && [ -e .git ]; then
  DRIGS_TEST_SEED=$(git ls-files -z --cached --others --exclude-standard '*.rs' | LC_ALL=C sort -zu |
    while IFS= read -rd '' file; do [ ! -f "$file" ] || printf '%s\0' "$file"; done |
    LC_ALL=C xargs -0r sed 's|//.*||' | tr -d '[:space:]' | cksum | cut -d' ' -f1)
fi
[ -z "${DRIGS_TEST_SEED:-}" ] || export DRIGS_TEST_SEED PROPTEST_RNG_SEED=$DRIGS_TEST_SEED

# Builds, tools and job durations are kept here for all checkouts. An empty value turns the cache off.
# Root's tests run the tools as other users, who cannot enter its home.
if [ "$(id -u)" = 0 ]; then cache_home=/var/cache; else cache_home=${XDG_CACHE_HOME:-~/.cache}; fi
export DRIGS_CI_CACHE=${DRIGS_CI_CACHE-$cache_home/drigs-ci}
if [ -n "$DRIGS_CI_CACHE" ]; then
  DRIGS_CI_CACHE=$(realpath -m "$DRIGS_CI_CACHE")
  if ! mkdir -p "$DRIGS_CI_CACHE" || [ ! -w "$DRIGS_CI_CACHE" ]; then
    echo "cannot write to $DRIGS_CI_CACHE; continuing without a cache" >&2
    DRIGS_CI_CACHE=
  fi
fi

# Succeeds if the checkout has a build of its own that the tests can use.
has_usable_build() {
  [ -d target/debug/deps ] || return 1
  ln -sfn "$PWD/target" "$DRIGS_CI_CACHE/last-target"
  [ "$(id -u)" = 0 ] || return 0
  # Root's tests run the built programs as other users.
  setpriv --reuid=65534 --regid=65534 --clear-groups test -x "$(pwd -P)/target/debug" && return
  echo "other users cannot enter $PWD/target/debug, so a copy of the checkout is built; move the checkout to reuse its build" >&2
  return 1
}

# Cargo runs in this directory. For a checkout without a build, it is a copy in the cache, which this run locks until it ends.
export DRIGS_CI_SOURCES=$PWD
if [ -n "$DRIGS_CI_CACHE" ] && [ -z "${CARGO_TARGET_DIR:-}" ] && [ -e .git ] && ! has_usable_build; then
  # Nobody edits the copy, so it needs no incremental data. The compiler inlines only within a codegen unit, so each crate is one.
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1
  for ((number = 1; ; number++)); do
    mkdir -p "$DRIGS_CI_CACHE/build-$number"
    exec {build_lock}<"$DRIGS_CI_CACHE/build-$number"
    if flock --nonblock "$build_lock"; then break; fi
    exec {build_lock}<&-
  done
  DRIGS_CI_SOURCES=$DRIGS_CI_CACHE/build-$number/drigs
  .ci/copy-sources "$DRIGS_CI_SOURCES" --dependencies-from "$DRIGS_CI_CACHE/last-target"
  # Some tests read optional public data from beside the checkout.
  ln -sfn "$(realpath -m ../shared)" "$DRIGS_CI_SOURCES/../shared"
fi

if [ -z "${DRIGS_TEST_TOOLS:-}" ]; then
  DRIGS_TEST_TOOLS=$PWD/target/test-tools
  [ ! -L target/test-tools ] || rm target/test-tools
  if [ -n "$DRIGS_CI_CACHE" ]; then
    DRIGS_TEST_TOOLS=$DRIGS_CI_CACHE/tools
    # Tests that run without these settings look for the tools here.
    mkdir -p target
    [ -e target/test-tools ] || ln -s "$DRIGS_TEST_TOOLS" target/test-tools
  fi
fi
export DRIGS_TEST_TOOLS
