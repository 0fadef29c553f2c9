# shellcheck shell=bash
# Settings for .ci/run and .ci/extended. Source this file in the repository's top directory.

command -v cargo >/dev/null || { echo "cargo is missing: install Rust 1.89 or later (https://rustup.rs)" >&2 && exit 1; }
command -v cc >/dev/null || { echo "a C compiler is missing: apt-get install gcc" >&2 && exit 1; }

# CI builds each crate once, so it needs no incremental data. The compiler inlines only within a codegen unit, so each crate is one.
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1
# For the builds of earlier releases, whose own profile has line numbers.
export CARGO_PROFILE_DEV_DEBUG=false
# Most integration tests wait for other processes rather than compute.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-3}

# `cargo test` alone has fixed seeds. Here, the simulations also run some that follow from the commit, and the property tests use one.
if [ -z "${DRIGS_TEST_SEED:-}" ] && commit=$(git rev-parse --verify --quiet HEAD 2>/dev/null); then DRIGS_TEST_SEED=$((16#${commit:0:8})); fi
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

# Cargo runs in this directory. With a cache, it is a copy of the checkout, which this run locks until it ends.
export DRIGS_CI_SOURCES=$PWD
if [ -n "$DRIGS_CI_CACHE" ] && [ -z "${CARGO_TARGET_DIR:-}" ] && [ -e .git ]; then
  for ((number = 1; ; number++)); do
    mkdir -p "$DRIGS_CI_CACHE/build-$number"
    exec {build_lock}<"$DRIGS_CI_CACHE/build-$number"
    if flock --nonblock "$build_lock"; then break; fi
    exec {build_lock}<&-
  done
  DRIGS_CI_SOURCES=$DRIGS_CI_CACHE/build-$number/drigs
  .ci/copy-sources "$DRIGS_CI_SOURCES"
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
