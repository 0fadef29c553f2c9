"""Commands in a running job, forwarded ports and services."""

from surface.inputs import TREES
from surface.model import Amount, Plain, rows

COMMANDS, REQUESTS = Amount(2, "commands"), Amount(50, "requests")
LOOP = Plain("shell loop", "for i in $(seq $n); do /bin/echo $i; done")
CAT = Plain("cat | cat", "cat $bytes/* | cat")
DIRECT = Plain("curl to the job's port", "fetch 'http://127.0.0.1:'$server_port'/[0-6].bin'")
SAME_BYTES = "cat $bytes/* | cmp - out"
READY = ": $server_port"

ROWS = [
    *rows("session/exec", COMMANDS, LOOP, "seq $n | cmp - out", READY, cli="for i in $(seq $n); do drigs exec $server -- echo $i; done"),
    *rows("session/exec-pipe", TREES["bytes"], CAT, SAME_BYTES, READY, cli="cat $bytes/* | drigs exec -i $server -- cat"),
    *rows(
        "session/ssh", COMMANDS, LOOP, "seq $n | cmp - out", READY, needs="ssh",
        cli="for i in $(seq $n); do drigs ssh $server echo $i; done",
    ),
    *rows("session/ssh-read", TREES["bytes"], CAT, SAME_BYTES, READY, needs="ssh", cli="drigs ssh $server cat $bytes/*"),
    *rows(
        "session/port-forward", TREES["bytes"], DIRECT, SAME_BYTES,
        cli=r"""for i in 0 1 2 3 4 5 6; do
            printf 'GET /%s.bin HTTP/1.0\r\n\r\n' $i | drigs port-forward --stdio $server $server_port | { sed -un '/^\r$/q'; cat; }
        done""",
    ),
    *rows("service/download", TREES["bytes"], DIRECT, SAME_BYTES, http='fetch "$service_url/[0-6].bin"'),
    *rows(
        "service/requests", REQUESTS, Plain("curl to the job's port", 'fetch "http://127.0.0.1:$server_port/?[1-$n]"'),
        "matches $n '>6.bin<'", http='fetch "$service_url/?[1-$n]"',
    ),
]
