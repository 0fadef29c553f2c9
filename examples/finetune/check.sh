#!/bin/bash
# Fine-tunes distilgpt2 on a three-controller lab while the leader is killed, and then runs DeepSpeed's launcher.
# Needs jq, Python with venv, and access to PyPI and the Hugging Face Hub.
#
#   DRIGS_BIN         the `drigs` program [target/debug/drigs]
#   DRIGS_TEST_CACHE  directory for the virtual environment, about 6 GB [target/test-cache]
set -euo pipefail

here=$(dirname "$(realpath "$0")")
project=$here/../..
drigs=$(realpath -m "${DRIGS_BIN:-$project/target/debug/drigs}")
venv=$(realpath -m "${DRIGS_TEST_CACHE:-$project/target/test-cache}")/venv
STEPS=20
TIMEOUT_SECONDS=900

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

clean_up() {
    [ -z "${follower:-}" ] || kill "$follower" 2>/dev/null || true
    "$drigs" lab stop --dir "$work/lab" >/dev/null || true
    rm -rf "$work"
}

leader() { "$drigs" status -o json | jq -er .leader; }

[ -x "$drigs" ] || fail "$drigs is missing: run \`cargo build\`, or set DRIGS_BIN"
command -v jq >/dev/null || fail "jq is not installed"
if ! cmp -s "$here/requirements.txt" "$venv/requirements.txt"; then
    python3 -m venv "$venv"
    "$venv/bin/python" -m pip install --quiet uv
    "$venv/bin/uv" pip install --quiet --python "$venv" -r "$here/requirements.txt"
    cp "$here/requirements.txt" "$venv/"
fi
# Downloaded here, because a job does not inherit this shell's settings for the Hub.
env -u HF_HOME -u HF_HUB_CACHE "$venv/bin/hf" download distilbert/distilgpt2 >/dev/null \
    config.json generation_config.json model.safetensors tokenizer.json tokenizer_config.json vocab.json merges.txt

work=$(mktemp -d)
trap clean_up EXIT
cd "$work"
cp "$here"/*.py "$project/LICENSE" .

# The lab starts before the activation, so the worker cannot inherit the environment.
"$drigs" lab --detach --dir "$work/lab" --controllers 3 --workers 1 >/dev/null
# shellcheck source=/dev/null
. lab/lab.env
# shellcheck source=/dev/null
. "$venv/bin/activate"

"$drigs" submit -- accelerate launch finetune.py LICENSE --steps $STEPS
timeout $TIMEOUT_SECONDS "$drigs" logs -f 1 >followed &
follower=$!
until grep -qs 'step 5:' followed; do
    kill -0 $follower 2>/dev/null || fail "the job did not reach step 5: $(cat followed; "$drigs" explain 1)"
    sleep 0.1
done
old_leader=$(leader)
kill -KILL "$(jq -er --arg id "$old_leader" '.controllers[$id]' lab/pids.json)"
grep -q 'training: ' followed || fail "\`logs -f\` shows no progress bar"
if grep -q "step $STEPS:" followed; then fail "the progress arrived only after the training"; fi
echo "ok: progress is live; killed the leader, controller $old_leader"

wait $follower || fail "\`logs -f\` failed: $(cat followed)"
follower=
timeout $TIMEOUT_SECONDS "$drigs" wait 1 || fail "the job failed: $(cat followed)"
new_leader=$(leader)
[ "$new_leader" != "$old_leader" ] || fail "the leader did not change"
[ "$(grep -o 'step [0-9]*:' followed)" = "$(seq -f 'step %g:' $STEPS)" ] || fail "steps are missing or repeated: $(cat followed)"
losses=$(grep -o 'held-out loss: .*' followed) || fail "the job printed no result"
awk '{ exit !($5 < $3) }' <<<"$losses" || fail "the model did not improve: $losses"
[ -s finetuned/model.safetensors ] || fail "the model was not saved"
echo "ok: completed under controller $new_leader, with each step shown once; $losses"

# LOCAL_SIZE is the number of devices that the CPU accelerator reports.
"$drigs" submit -G 2 -e DS_ACCELERATOR=cpu -e LOCAL_SIZE=2 -- deepspeed all_reduce.py
timeout $TIMEOUT_SECONDS "$drigs" wait 2 || fail "DeepSpeed failed: $("$drigs" logs 2)"
[ "$("$drigs" logs 2 | grep -o 'rank [01] of 2: sum 3' | wc -l)" = 2 ] || fail "ranks are missing: $("$drigs" logs 2)"
echo "ok: DeepSpeed's launcher started one rank for each of two GPUs"
