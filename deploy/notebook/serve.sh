#!/bin/sh
#DRIGS --job-name model --gpus 2 --label notebook=yes --retry 20
# Runs vLLM on a notebook, as a service that is reached through the controllers:
#
#   drigs submit --service chat --ready-path /health serve.sh Qwen/Qwen2.5-7B-Instruct-AWQ
#
# With GATEWAY, it is reached through an ssh tunnel to a machine of your own:
#
#   drigs submit -e GATEWAY=me@gateway.example.com serve.sh Qwen/Qwen2.5-7B-Instruct-AWQ
#   ssh me@gateway.example.com curl -s localhost:8000/v1/models
#
# When the notebook ends, the next one that joins goes on with it.
set -eu

if [ -z "${DRIGS_SERVICE_PORT:-}${GATEWAY:-}" ]; then
    echo "serve.sh: this server has no URL; submit it with --service NAME, or use drigs port-forward" >&2
fi
port=${DRIGS_SERVICE_PORT:-${PORT:-8000}}
public=${PUBLIC_PORT:-8000}
# Whatever answers on $port will do.
if [ -n "${SERVER:-}" ]; then
    sh -c "$SERVER" &
else
    # Two T4s have no bfloat16.
    vllm serve "$1" --port "$port" ${DRIGS_SERVICE_PORT:+--host=127.0.0.1} \
        --tensor-parallel-size 2 --dtype half --gpu-memory-utilization 0.9 &
fi
server=$!
if [ -z "${GATEWAY:-}" ]; then
    wait "$server"
    exit
fi

while kill -0 "$server" 2>/dev/null; do
    ssh -N -o BatchMode=yes -o ExitOnForwardFailure=yes -o ServerAliveInterval=10 \
        -o StrictHostKeyChecking=accept-new ${SSH_OPTIONS:-} -R "$public:127.0.0.1:$port" "$GATEWAY" </dev/null || sleep 2
done &
way=$!
trap 'kill "$server" "$way"' TERM
wait "$server"
