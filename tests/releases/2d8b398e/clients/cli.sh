#!/bin/bash
# A shell script written against release 2d8b398e. Frozen: do not edit.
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

drigs queue create cli --max-time 2h
drigs queue set cli --max-time 3h
drigs queue list | contains cli
drigs queue delete cli
drigs reservation create cli --workers worker-1 --users ann --from now+1d --for 1h
drigs reservation list | contains cli
drigs reservation delete cli

drigs settings set --protection true --cuda-check true
drigs status -o json | query 'type(it["problems"])' | contains list
drigs worker drain worker-1 --gpu 0 --reason display
drigs gpus -o wide | contains WITHHELD
drigs worker resume worker-1 --gpu 0

cat >train.sh <<'SCRIPT'
echo "rate $1" | tee model
echo "{\"loss\": $1, \"eval\": {\"f1\": 0.75}}" >"$DRIGS_RESULTS_FILE"
SCRIPT
token=$(drigs token create --user cli-student)
(
    # No other client submits as this user, so the last job is known.
    export DRIGS_TOKEN=$token
    first=$(submit --name first --files train.sh --artifacts model -- sh train.sh NaN)
    second=$(submit --name second --files train.sh --sweep rate=0.1 -- sh train.sh '{rate}')
    drigs wait first
    drigs wait
    prints "rate 0.1" drigs logs second.0
    prints "rate NaN" drigs cp first:model -
    prints "$second" query 'it["job_id"]' < <(drigs inspect -o json)
    drigs results first second --sort loss -o csv >results.csv
    sed -n 1p results.csv | contains eval.f1
    sed -n 2p results.csv | contains "^$second"
    sed -n 3p results.csv | contains "^$first.*NaN"

    # These jobs stay held, because a worker may lack uv.
    printf '[project]\nname = "cli"\nversion = "1"\noptional-dependencies = {plots = []}\n' >pyproject.toml
    submit --hold --python 3.11 --extra plots --with 'numpy<2' --min-cuda none -- sh train.sh
    drigs inspect -o json | contains 'numpy<2'
    submit --hold --model cli/Student -- sleep 600
)
drigs cancel -u cli-student
drigs user delete cli-student --yes
drigs jobs -a --name first | contains 'cli-student (removed)'
drigs settings set --release-model cli/Student
