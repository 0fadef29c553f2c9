#!/bin/bash
# Runs inside the guest at each boot; started by `run`. Reboots the guest once, and then powers it off.
# shellcheck disable=SC2016  # The jobs' own shells expand the variables in single quotes.
set -uo pipefail
grep -q guest-test.service /proc/cmdline || { echo "This script is for the guest only: use tests/systemd/run" >&2; exit 2; }

export SYSTEMD_PAGER='' SYSTEMD_COLORS=0
state=/srv/test
WAIT_SECONDS=120

# Runs one test function, which fails at its first failing command.
run_test() {
    local status
    (set -ex; "$1") >/run/test.log 2>&1
    status=$?
    if [ $status = 0 ]; then
        echo "ok      $1"
        return
    fi
    echo "FAILED  $1" | tee -a $state/failures
    { tail -n 30 /run/test.log; drigs jobs -a; journalctl -n 30 -o cat -u 'drigs-*'; } 2>&1 | sed 's/^/        /'
}

wait_until() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 1
    done
}

prints() { local output; output=$("${@:2}" 2>&1) || true; grep -E -- "$1" <<<"$output"; }
submit() { drigs submit -o json -u ann "$@" | jq -er .job_id; }
completes() { timeout $WAIT_SECONDS drigs wait "$1"; }
worker_pid() { systemctl show --value -p MainPID drigs-worker; }
worker_log() { journalctl -b -o cat _PID="$(worker_pid)"; }
worker_has_joined() { prints joined worker_log; }
worker_is_new() { [ "$(worker_pid)" != "$1" ] && worker_has_joined; }
restart_worker() { systemctl daemon-reload && systemctl restart drigs-worker && wait_until worker_has_joined; }

# Starts the packaged services, with a secret that the group $1 can read.
configure() {
    systemd-id128 new | install -m 640 -g "$1" /dev/stdin /etc/drigs/token
    sed -i 's/^DRIGS_PEERS=.*/DRIGS_PEERS=1=127.0.0.1:7070/; s/^DRIGS_JOIN=.*/DRIGS_JOIN=127.0.0.1:7070/' /etc/drigs/*.env
    systemctl enable --now drigs-controller drigs-worker
    wait_until worker_has_joined
}

accounts_check_is() { prints "^$1" jq -r '.[] | select(.name == "accounts") | .status + ": " + .message' <(drigs doctor --local -o json); }

# Runs the commands of the manual that is installed below the prefix $1.
separate_accounts() {
    accounts_check_is 'warning: jobs run as .drigs.'
    sed -n '/^## Separating the accounts/,/^```$/p' "$1/share/doc/drigs/docs/administration/install.md" | sed '1,/^```sh/d; $d' | sh -ex
    wait_until worker_has_joined
    accounts_check_is ok
}

# Takes a command that runs a job, and checks that the job can access no key, token or database.
job_reads_no_secret() {
    {
        find /var/lib/drigs/controller -type f
        find /var/lib/drigs /etc/drigs -type f -regextype egrep -regex '.*(token|secret|[.](key|db|drigs))'
        grep -rlIE 'PRIVATE KEY|drigs1_|DRIGS_TOKEN=' /var/lib/drigs /etc/drigs /etc/systemd/system || true
        echo "/proc/$(worker_pid)/environ"
    } >secrets
    grep log.db secrets
    accessible=$("$@" -- sh -c 'while read -r file; do if [ -r "$file" ] || [ -w "$file" ]; then echo "$file"; fi; done <$0' $state/secrets)
    [ -z "$accessible" ]
    accounts_check_is ok
}

# The scenario defines `first_boot` and `second_boot`.
# shellcheck source=/dev/null
source /mnt/scenario.sh
install -d -m 1777 $state
cd $state || exit
if [ ! -e rebooted ]; then
    echo "$(systemctl --version | head -n 1), Linux $(uname -r)"
    first_boot
    touch rebooted
    trap '' TERM
    reboot
else
    second_boot
    [ -e failures ] || echo 'ALL PASSED'
    poweroff
fi
