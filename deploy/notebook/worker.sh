#!/bin/sh
# Lends this machine to a DRIGS cluster for as long as it lasts: a notebook of Kaggle or Colab, or whatever else can not be dialled.
# It needs no root and only dials out.
#
#   DRIGS_JOIN=drigs1_… sh worker.sh      # the join string that `drigs token create --role worker --user NAME` prints
#   DRIGS_JOIN=ctl1:7070,ctl2:7070,ctl3:7070 DRIGS_TLS_CA=ca.pem DRIGS_TOKEN=… sh worker.sh
#
# DRIGS_TOKEN                      of `drigs token create --role worker --user NAME`, good for this machine alone
# GATEWAY=me@gateway.example.com   goes there by ssh, and from there to controllers that can not be dialled themselves
# DRIGS_RUN_AS=agent               takes everyone's jobs, not only NAME's; needs a token made without --user
# SESSION=12h                      how long the machine lives, from its start on
# DRIGS_URL=https://…/drigs-worker where to get the program, if it is neither on the path nor beside this script
# Every other setting of a worker is a variable as well: DRIGS_GPUS, DRIGS_LABEL, …
set -eu

say() { echo "worker.sh: $*" >&2; }
fail() { say "$*"; exit 2; }

[ -n "${DRIGS_JOIN:-}" ] || fail "DRIGS_JOIN is not set: set it to the join string from \`drigs token create --role worker --user NAME\`"
case $DRIGS_JOIN in
    *:*) [ -n "${DRIGS_TOKEN:-}${DRIGS_TOKEN_FILE:-}" ] || fail "DRIGS_TOKEN is not set: \`drigs token create --role worker --user NAME\` makes one" ;;
    # A join string contains the token.
    *) [ -z "${GATEWAY:-}" ] || fail "GATEWAY needs DRIGS_JOIN=host:7070,host:7070 and DRIGS_TOKEN instead of a join string" ;;
esac

home=${DRIGS_HOME:-${TMPDIR:-/tmp}/drigs-$(id -u)}
mkdir -p "$home"
chmod 700 "$home"

# What a notebook mounts may not be marked as a program, so a copy is started.
find_program() {
    for found in "$(command -v drigs-worker || true)" "$(dirname "$0")/drigs-worker" /kaggle/input/*/drigs-worker /kaggle/input/datasets/*/*/drigs-worker; do
        [ -f "$found" ] && cp "$found" "$home/drigs-worker.new" && return
    done
    [ -n "${DRIGS_URL:-}" ] || fail "there is no drigs-worker here: say where to get it in DRIGS_URL"
    curl --fail --silent --show-error --location --output "$home/drigs-worker.new" "$DRIGS_URL" ||
        fail "drigs-worker can not be had from $DRIGS_URL"
}
find_program
chmod 700 "$home/drigs-worker.new"
mv "$home/drigs-worker.new" "$home/drigs-worker"

# One port here for each controller there. A broken way is dialled again.
tunnel=
if [ -n "${GATEWAY:-}" ]; then
    port=${TUNNEL_PORT:-17070} ways='' joins=''
    for controller in $(echo "$DRIGS_JOIN" | tr ',' ' '); do
        ways="$ways -L 127.0.0.1:$port:$controller"
        joins="$joins,127.0.0.1:$port"
        port=$((port + 1))
    done
    while :; do
        # shellcheck disable=SC2086
        ssh -N -o BatchMode=yes -o ExitOnForwardFailure=yes -o ServerAliveInterval=10 \
            -o StrictHostKeyChecking=accept-new ${SSH_OPTIONS:-} $ways "$GATEWAY" </dev/null &
        trap "kill $! 2>/dev/null; exit" TERM
        wait $! || sleep 2
    done &
    tunnel=$!
    DRIGS_JOIN=${joins#,}
fi

# The machine is as old as its first process.
seconds() {
    case $1 in
        *h) echo $((${1%h} * 3600)) ;;
        *m) echo $((${1%m} * 60)) ;;
        *) echo "${1%s}" ;;
    esac
}
if [ -z "${DRIGS_LIFETIME:-}" ]; then
    age=$(ps -o etimes= -p 1 2>/dev/null || echo 0)
    left=$(($(seconds "${SESSION:-12h}") - age))
    [ "$left" -gt 60 ] || fail "a session of ${SESSION:-12h} is over: start a new one, or say a longer SESSION"
    DRIGS_LIFETIME=${left}s
fi

DRIGS_EPHEMERAL=true
# In a notebook everybody is root, and nobody else has a name there. So it takes only its owner's jobs, unless it is told otherwise.
[ "${DRIGS_RUN_AS:-}" = agent ] || export DRIGS_PERSONAL=true
DRIGS_RUN_AS=${DRIGS_RUN_AS:-agent}
DRIGS_DATA_DIR=${DRIGS_DATA_DIR:-$home/data}
DRIGS_NOTICE=${DRIGS_NOTICE:-1m}
export DRIGS_JOIN DRIGS_LIFETIME DRIGS_EPHEMERAL DRIGS_RUN_AS DRIGS_DATA_DIR DRIGS_NOTICE

# In a session of its own: whoever interrupts the cell shall give the jobs back, not leave them behind.
setsid "$home/drigs-worker" &
worker=$!
leave() {
    say "giving back what runs here, within $DRIGS_NOTICE"
    kill -USR1 "$worker" 2>/dev/null || true
}
trap leave INT TERM HUP
code=0
while kill -0 "$worker" 2>/dev/null; do
    wait "$worker" && code=0 || code=$?
done
# Nothing of it stays.
"$home/drigs-worker" stop-all >/dev/null 2>&1 || say "something may still run here"
[ -z "$tunnel" ] || kill "$tunnel" 2>/dev/null || true
exit "$code"
