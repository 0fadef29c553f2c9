#!/usr/bin/env bash
# Starts Ray on each node of a job, and runs a command on the first once all have joined. See docs/guide/language-models.md.
# Usage: bash with-ray.sh COMMAND...
#
# DRIGS ends Ray's processes with the job. `ray stop` would also end those of your other jobs on the worker.
set -euo pipefail
: "${1:?no command; put one after with-ray.sh}"
: "${MASTER_ADDR:?this is not a job with several nodes; add --nodes 2, or run the command without this script}"
: "${RAY_AUTH_TOKEN:?without a token, anyone could run code in this job; add --secret RAY_AUTH_TOKEN}"
export RAY_AUTH_MODE=token RAY_ADDRESS=$MASTER_ADDR:$MASTER_PORT

# By default, Ray takes the whole machine and fixed ports, and uses the first node's temporary directory on all nodes.
IFS=, read -ra gpus <<<"${CUDA_VISIBLE_DEVICES:-}"
flags=(--num-cpus "$OMP_NUM_THREADS" --num-gpus "${#gpus[@]}" --temp-dir "${TMPDIR:-/tmp}/ray" --disable-usage-stats
  --min-worker-port 0 --max-worker-port 0 --dashboard-agent-listen-port 0)
# Ray then sets it for each task.
unset OMP_NUM_THREADS

if [ "$DRIGS_NODE" = 0 ]; then
  ray start --head --node-ip-address "$MASTER_ADDR" --port "$MASTER_PORT" --include-dashboard false "${flags[@]}"
  python -c "
import ray, time
ray.init()
while len(ray.nodes()) < $DRIGS_NODES:
    time.sleep(0.5)"
  exec "$@"
fi

head_is_up() { (: <>"/dev/tcp/$MASTER_ADDR/$MASTER_PORT") 2>/dev/null; }

echo "waiting for Ray at $RAY_ADDRESS"
until head_is_up; do sleep 1; done
# The port opens before the first node is ready. This gives it ten minutes instead of 40 s.
RAY_NUM_REDIS_GET_RETRIES=300 ray start --address "$RAY_ADDRESS" --block "${flags[@]}" &
while kill -0 $! 2>/dev/null && head_is_up; do sleep 1; done
if head_is_up; then
  echo "Ray ended on this node before the command did; see its output above" >&2
  exit 1
fi
