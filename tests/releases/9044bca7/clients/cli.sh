#!/bin/bash
# A shell script written against release 9044bca7. Frozen: do not edit.
set -euxo pipefail
cd "$(mktemp -d -p "$PWD")"

submit() { drigs submit --parsable "$@"; }
prints() {
    local expected=$1 actual
    shift
    actual=$("$@")
    [ "$actual" = "$expected" ]
}
contains() { grep -- "$1" >&2; }
# Evaluates a Python expression, in which `it` is the JSON on standard input.
query() { python3 -c 'import json, sys; it = json.load(sys.stdin); print(eval(sys.argv[1]))' "$1"; }

# Usage: fails EXIT_CODE REASON ARGUMENT...
fails() {
    local code=0
    drigs -o json "${@:3}" >error.json || code=$?
    [ "$code" = "$1" ]
    prints "$2" query 'it["error"]["reason"]' <error.json
    prints "$1" query 'it["error"]["exit_code"]' <error.json
}

cat >train.sh <<'SCRIPT'
step=$((${DRIGS_RESTORE_STEP:-0} + 1))
echo "{\"step\": $step, \"loss\": $1}" >>"$DRIGS_RESULTS_FILE"
echo "$1" | tee -a model >"$DRIGS_CHECKPOINT_DIR/step-$step.txt"
SCRIPT
# Each run has its own users, so that a name fits one job.
owner=cli-owner-$$-$RANDOM reader=cli-reader-$$-$RANDOM
reader_token=$(drigs token create --user "$reader")
DRIGS_TOKEN=$(drigs token create --user "$owner")
export DRIGS_TOKEN

drigs submit --wait -o json --name first --files train.sh --artifacts model --checkpoint-sync -- sh train.sh 0.5 >first.json
prints COMPLETED query 'it["status"]' <first.json
prints True query '"ended" in it and "error" not in it' <first.json
second=$(drigs rerun first --resume --parsable --name second -- sh train.sh 0.25)
drigs wait second
prints $'0.5\n0.25' drigs cp second:model -
drigs results second -o json | prints 0.25 query 'it[0]["numbers"]["loss"]'
drigs results second --curves -o json | prints '[0.5, 0.25]' query 'it[0]["curves"][0]["values"]'
drigs results second --curves -o csv | prints 3 wc -l
drigs jobs -u "$owner" --search 'train.sh 0.25' -o json | prints "[$second]" query '[job["job_id"] for job in it]'
drigs jobs -a -u "$owner" -o wide | contains train.sh
prints 0.5 drigs run --files train.sh --input first --dependency afterok:second -- cat inputs/first/model

drigs grant second "$reader"
drigs inspect second -o json | prints "$reader" query 'it["readers"][0]'
DRIGS_TOKEN=$reader_token drigs cp "$second:model" - | contains 0.25
drigs revoke second "$reader"
drigs grant second --everyone
drigs revoke second --everyone

drigs dataset create weights --from-job first
drigs dataset download weights copy
prints 0.5 cat copy/model
drigs skill | contains 'drigs submit'

fails 3 NOT_FOUND inspect 999999999
fails 2 INVALID jobs --no-such-flag
fails 7 JOB_FAILED submit --wait -- sh -c 'exit 7'
prints FAILED query 'it["status"]' <error.json
twin=$(submit --hold --name twin -- true)
fails 1 WAIT_TIMEOUT wait twin --timeout 1s
prints "$twin" query 'it["jobs"][0]["job_id"]' <error.json
submit --hold --name twin -- true
fails 2 AMBIGUOUS_NAME cancel twin
drigs cancel "$twin"
drigs cancel twin
