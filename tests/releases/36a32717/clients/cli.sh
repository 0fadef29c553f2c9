#!/bin/bash
# A shell script written against release 36a32717. Frozen: do not edit.
set -euxo pipefail
cd "$(mktemp -d -p "$PWD")"

field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }
submit() { drigs submit --parsable "$@"; }
prints() {
    local expected=$1 actual
    shift
    actual=$("$@")
    [ "$actual" = "$expected" ]
}
contains() { grep -- "$1" >&2; }

drigs --version | cut -d ' ' -f 2 | contains '^[0-9]*\.[0-9]*\.[0-9]*$'

mkdir project
cat >project/train.sh <<'SCRIPT'
mkdir out
printenv CLI_KEY >out/key
echo weights >"$DRIGS_CHECKPOINT_DIR/step-1.bin"
echo "key $CLI_KEY"
SCRIPT
echo hunter2-secret | drigs secret set CLI_KEY
drigs secret list | contains CLI_KEY
train=$(submit --files project --artifacts out --checkpoint-sync --secret CLI_KEY -- sh project/train.sh)
prints hunter2-secret drigs run --input "$train:out=model" --files project -- cat model/out/key
drigs logs "$train" | contains '^key \*\**$'
drigs artifacts "$train" | contains out/key
drigs cp "$train:out" results
prints hunter2-secret cat results/key
prints weights drigs cp --checkpoint "$train:step-1.bin" -
drigs secret delete CLI_KEY

drigs queue-set cli --max-time 2h
sweep=$(submit --hold --sweep rate=0.1,0.01 --sweep seed=1 --max-running 1 -- echo '{rate}' '{seed}')
drigs update "$sweep" --time 90m --queue cli --dependency "afterok:$train" --max-running 2
[ "$(drigs describe "$sweep" -o json | field time_limit_ms)" = 5400000 ]
drigs jobs -s waiting --queue cli --no-headers | contains "$sweep"
drigs release "$sweep"
drigs wait "$sweep"
prints "0.01 1" drigs logs "$sweep.1"
drigs queue-set cli --delete

running=$(MARK=exported submit --files project --export ALL -- sh -c 'printenv MARK >note; echo ready; exec sleep 600')
until drigs logs "$running" | contains ready; do sleep 0.1; done
prints exported drigs exec "$running" cat note
prints exported drigs cp "$running:note" -
drigs cancel "$running" -s running

drigs jobs --since 1h | contains "$train"
drigs usage --by job -o json | field rows | contains "$train"
drigs nodes | contains worker-1
for listing in share utilization settings services storage "notify list"; do
    # shellcheck disable=SC2086
    drigs $listing -o json | python3 -m json.tool >&2
done
drigs cluster backup --state-only state.drigs
