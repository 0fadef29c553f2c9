#!/usr/bin/env bash
# Plants a stall in the demo and in each benchmark that runs a cluster, and fails unless each of them reports the stall.
# DRIGS_BIN names the program; without it, cargo builds one.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly STALL_MS=3000
drigs=(cargo run --quiet --)
[[ -z ${DRIGS_BIN:-} ]] || drigs=("$DRIGS_BIN")

check_demo() {
    local scratch line gap=0 controllers
    scratch=$(mktemp -d)
    while read -r line; do
        echo "$line"
        if [[ $line == *"with SIGKILL"* ]]; then
            # The stall begins after the failover and outlasts the demo's load.
            sleep 1
            mapfile -t controllers < <(jq '.controllers[]' "$scratch/lab/pids.json")
            kill -STOP "${controllers[@]}" 2>/dev/null || true # The old leader is gone.
            sleep $((STALL_MS / 1000))
            kill -CONT "${controllers[@]}" 2>/dev/null || true
        elif [[ $line =~ gap\ ([0-9]+)\ ms ]]; then
            gap=${BASH_REMATCH[1]}
        fi
    done < <("${drigs[@]}" lab --demo --dir "$scratch/lab")
    rm -rf "$scratch"
    echo "demo: a planted stall of $STALL_MS ms was reported as $gap ms"
    ((gap >= STALL_MS * 9 / 10))
}

check_demo
for benchmark in failover outage restart stability submit; do
    # Without --workspace, cargo selects other features and cannot reuse the tests' build.
    cargo test --quiet --workspace --bench "$benchmark" -- --alone --plant-stall "$STALL_MS"
done
