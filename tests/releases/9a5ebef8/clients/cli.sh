#!/bin/bash
# A shell script written against release 9a5ebef8. Frozen: do not edit.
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

drigs --version | contains '^drigs [0-9.]* (feature level [0-9]*)$'

mkdir labels project
echo cat >labels/train.txt
cat >project/train.sh <<'SCRIPT'
cat data/train.txt "$DRIGS_DATASET_CLI_NUMBERS/numbers" prepared >model
echo "{\"loss\": $1}" >"$DRIGS_RESULTS_FILE"
SCRIPT
drigs dataset create cli-labels labels
drigs dataset create cli-numbers --shared --command 'seq 2 >numbers'
drigs dataset list | contains cli-labels
sweep=$(submit --files project --dataset cli-labels=data --dataset cli-numbers --setup 'echo setup >prepared' --artifacts model \
    --sweep rate=0.3,0.1 -- sh project/train.sh '{rate}')
drigs wait "$sweep"
prints $'cat\n1\n2\nsetup' drigs cp "$sweep.0:model" -
drigs results "$sweep" --sort loss -o csv | sed -n 2p | contains "^$sweep.1,0.1,0.1,"
drigs cp --from code "$sweep:" code
cmp project/train.sh code/project/train.sh

again=$(drigs rerun --parsable "$sweep.0" --sweep rate=0.2)
drigs wait "$again"
drigs results "$again" -o csv | contains ',0.2,0.2,'
drigs dataset create cli-model --from-job "$sweep.1:model"
for name in cli-labels cli-numbers cli-model; do drigs dataset delete "$name"; done

cat >jobs.yaml <<'JOBS'
name: first
execution: {entrypoint: "true"}
---
name: second
execution: {entrypoint: "true"}
JOBS
mapfile -t batch < <(submit --hold jobs.yaml)
[ "${#batch[@]}" = 2 ]
drigs jobs --me --no-headers | contains second
drigs cancel "${batch[@]}"

# These jobs stay held, because a worker may have neither uv nor CUDA.
touch project/requirements.txt
project=$(cd project && submit --hold --project --resolve-at now --min-cuda 12.4 -G 1 -- sh train.sh)
model=$(submit --hold --model cli/Tiny --sleep-after 30m --wake-timeout 5m --service-keep-prefix -- sleep 600)
drigs services | contains cli-tiny
drigs cancel "$project" "$model"

login=$(drigs user add cli-guest --role viewer --expires 1d | grep -o 'drigs1_[^ ]*')
drigs user list | contains cli-guest
(
    unset DRIGS_TOKEN DRIGS_CONTROLLERS DRIGS_URL
    export HOME=$PWD XDG_CONFIG_HOME=$PWD/config
    drigs login "$login"
    drigs whoami | contains cli-guest
)
drigs user remove cli-guest --yes
drigs ssh-config | contains ProxyCommand
