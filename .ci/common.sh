# shellcheck shell=bash
# Settings and step timing for .ci/run and .ci/extended. Source this file in the repository's top directory.

command -v cargo >/dev/null || { echo "cargo is missing: install Rust 1.89 or later (https://rustup.rs)" >&2 && exit 1; }
command -v cc >/dev/null || { echo "a C compiler is missing: apt-get install gcc" >&2 && exit 1; }

# CI builds each crate once and attaches no debugger. Every codegen unit gets its own copy of the async functions that it calls,
# so fewer units take less CPU time.
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_CODEGEN_UNITS=4
# Most integration tests wait for other processes rather than compute.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-3}
export DRIGS_TEST_TOOLS=${DRIGS_TEST_TOOLS:-$PWD/target/test-tools}
DRIGS_SKIP_LOG=$(mktemp)
export DRIGS_SKIP_LOG
built=$(realpath -m "${CARGO_TARGET_DIR:-target}/debug")

step_times='' step_name='' step_start=0

# Ends the current step and starts the one named $1.
step() {
  [ -z "$step_name" ] || printf -v step_times '%s%6d s  %s\n' "$step_times" $((SECONDS - step_start)) "$step_name"
  step_name=$1 step_start=$SECONDS
  printf '\n== %s (at %d s)\n' "$1" "$SECONDS"
}

# Prints the step times and the skipped tests, also after a failure. An unexpected skip fails the run.
summarize() {
  local status=$?
  [ "$status" = 0 ] || step_name+=" (FAILED)"
  step summary
  [ -z "${background:-}" ] || kill -- "-$background" 2>/dev/null || true
  printf '%s%6d s  total\n\n' "$step_times" "$SECONDS"
  .ci/skips || status=1
  rm -f "$DRIGS_SKIP_LOG"
  exit "$status"
}
trap summarize EXIT

# Runs the control-plane simulation on seeds 1 to $1.
simulate() {
  "$built/simulation" many 1 "$1"
}
