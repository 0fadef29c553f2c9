# shellcheck shell=bash disable=SC2016,SC2154
# The tarball's units on a machine that was set up with the user `drigs`, and then with separate accounts.
export DRIGS_CONTROLLERS=127.0.0.1:7070 DRIGS_TOKEN_FILE=/etc/drigs/token

# Starts a job that creates /dev/shm/$1, and checks that file once $1.go exists. Sets $job.
start_shared_memory_job() {
    job=$(submit -- sh -c 'touch /dev/shm/$0; until [ -e $0.go ]; do sleep 1; done; test -e /dev/shm/$0' "$1")
    wait_until test -e "/dev/shm/$1"
}

log_in_and_out() {
    runuser -l ann -c 'test -n "$XDG_SESSION_ID"'
    wait_until prints 'not logged in' loginctl show-user ann
}

# Sets up the services, for one machine with two simulated GPUs.
units_install_and_start() {
    [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]
    # Enough swap to hide a missing limit on swap.
    fallocate -l 512M /swap
    mkswap /swap
    swapon /swap
    systemctl stop docker.socket docker.service
    systemd-sysusers --inline 'u ann 1000 - /srv/test /bin/bash'
    systemd-sysusers --inline 'u drigs - DRIGS /var/lib/drigs/home /bin/bash'
    tar -C /usr/local --strip-components=1 --no-overwrite-dir -xf /mnt/drigs-*.tar.gz
    install /mnt/libfake_nvml.so /usr/local/bin/
    cd /usr/local/share/doc/drigs/examples || return
    systemd-sysusers --inline 'm drigs docker'
    install -d /etc/drigs
    systemd-id128 new | install -m 640 -g drigs /dev/stdin /etc/drigs/token
    sed "s/^DRIGS_PEERS=.*/DRIGS_PEERS=1=$DRIGS_CONTROLLERS/" controller.env >/etc/drigs/controller.env
    sed "s/^DRIGS_JOIN=.*/DRIGS_JOIN=$DRIGS_CONTROLLERS/" worker.env >/etc/drigs/worker.env
    printf '%s\n' DRIGS_GPUS=fake-nvml:2xT4 DRIGS_CPUS=8 >>/etc/drigs/worker.env
    systemctl enable --now drigs-controller drigs-worker
    wait_until worker_has_joined
    for minor in 0 1; do
        mknod -m 666 /var/lib/drigs/worker/nvml/nvidia$minor c 195 $minor
        mknod -m 666 "$state/nvidia$minor" c 195 $minor
    done
}

job_survives_worker_restart_and_crash() {
    job=$(submit --mem 64M -- sh -c 'echo attempt $DRIGS_ATTEMPT; until [ -e restart.go ]; do sleep 1; done; echo end')
    wait_until prints attempt drigs logs "$job"
    restart_worker
    pid=$(worker_pid)
    systemctl kill --kill-whom=main --signal=KILL drigs-worker
    wait_until worker_is_new "$pid"
    touch restart.go
    completes "$job"
    [ "$(drigs logs "$job")" = $'attempt 1\nend' ]
}

memory_limit_holds_across_worker_restart() {
    allocate='dd if=/dev/zero of=/dev/null bs=200M count=1'
    job=$(submit --mem 64M -- sh -c "echo started; until [ -e memory.go ]; do sleep 1; done; $allocate")
    wait_until prints started drigs logs "$job"
    restart_worker
    pid=$(worker_pid)
    touch memory.go
    wait_until prints OUT_OF_MEMORY_HOST drigs inspect "$job" -o json
    job=$(submit --mem 64M -- sh -c "$allocate")
    wait_until prints OUT_OF_MEMORY_HOST drigs inspect "$job" -o json
    completes "$(submit --mem 300M -- sh -c "$allocate")"
    [ "$(worker_pid)" = "$pid" ]
}

shared_memory_survives_stopping_both_units() {
    start_shared_memory_job units
    systemctl stop drigs-worker
    systemctl stop drigs-controller
    systemctl start drigs-controller drigs-worker
    touch units.go
    completes "$job"
}

docker_is_used_when_it_starts_after_the_worker() {
    systemctl start docker
    tar -C /usr -c bin/busybox | docker import - busybox
    job=$(submit --container busybox -- busybox sh -c 'echo user $USER >$HOME/file; cat $HOME/file /sys/fs/cgroup/cpu.max')
    completes "$job"
    [ "$(drigs logs "$job")" = $'user drigs\nmax 100000' ]
}

jobs_start_before_reboot() {
    script='echo attempt $DRIGS_ATTEMPT; [ $DRIGS_ATTEMPT -gt 1 ] || { sleep 3600 & wait $!; }'
    {
        submit -- sh -c "$script"
        submit -- sh -c "trap 'exit 0' TERM; $script"
        submit -- sh -c "trap 'exit 1' TERM; $script"
        submit --container busybox -- busybox sh -c "$script"
        submit --container busybox -- busybox sh -c "trap 'exit 0' TERM; $script"
    } >interrupted
    while read -r job; do wait_until prints 'attempt 1' drigs logs "$job"; done <interrupted
}

jobs_run_again_after_reboot() {
    [ "$(wc -l <interrupted)" = 5 ]
    wait_until worker_has_joined
    while read -r job; do
        completes "$job"
        prints 'attempt [2-9]' drigs logs "$job"
    done <interrupted
}

# systemd 258 spawns the main process in the service's cgroup, and only then moves the process to DelegateSubgroup=.
# A drop-in makes older versions do the same.
worker_restarts_when_spawned_as_by_systemd_258() {
    group=/sys/fs/cgroup/system.slice/drigs-worker.service
    drop_in=/run/systemd/system/drigs-worker.service.d/spawn.conf
    printf '#!/bin/sh\necho systemd 258\n' | install -D /dev/stdin /opt/258/systemctl
    install -D -m 644 /dev/stdin $drop_in <<END
[Service]
DelegateSubgroup=
ExecStart=
ExecStart=/bin/sh -c 'mkdir -p $group/agent; echo 0 >$group/agent/cgroup.procs; exec /usr/local/bin/drigs-worker'
END
    trap 'rm $drop_in' EXIT
    rm -f restart.go memory.go
    # While the unit sees an older version, its workaround is off, and the restart must fail.
    if [ "$(systemctl --version | sed -n '1s/systemd \([0-9]*\).*/\1/p')" -lt 258 ]; then
        job=$(submit -- sh -c 'echo started; until [ -e restart.go ]; do sleep 1; done')
        wait_until prints started drigs logs "$job"
        systemctl daemon-reload
        systemctl restart --no-block drigs-worker
        wait_until prints 'Device or resource busy' journalctl -b -o cat -u drigs-worker
    fi
    echo 'Environment=PATH=/opt/258:/usr/bin' >>$drop_in
    systemctl daemon-reload
    wait_until worker_has_joined
    job_survives_worker_restart_and_crash
    memory_limit_holds_across_worker_restart
}

root_worker_runs_jobs_as_their_submitter() {
    separate_accounts /usr/local
    completes "$(submit -- sh -c 'test "$(id -un)" = ann')"
}

# The device nodes have no driver: opening fails with ENXIO where it is allowed, and with EPERM where it is denied.
job_opens_only_its_own_gpus() {
    for count in 0 1 2; do
        job=$(submit -G $count -- sh -c 'cat nvidia0 nvidia1; grep ^Cap /proc/self/status')
        completes "$job"
        output=$(drigs logs "$job")
        [ "$(grep -cE '^Cap(Prm|Eff|Amb):\s0+$' <<<"$output")" = 3 ]
        [ "$(grep -c 'No such device' <<<"$output")" = $count ]
        [ "$(grep -c 'Operation not permitted' <<<"$output")" = $((2 - count)) ]
    done
}

logout_deletes_shared_memory_until_the_doctors_fix_is_applied() {
    # With protection, a root worker's jobs have a /dev/shm that logind does not see.
    drigs settings set --protection false
    start_shared_memory_job default
    log_in_and_out
    wait_until test ! -e /dev/shm/default
    drigs cancel "$job"
    prints RemoveIPC=no worker_log
    report=$(drigs doctor -o json)
    sh -ec "$(jq -er '.[] | select(.name == "RemoveIPC") | .fix' <<<"$report")"
    start_shared_memory_job fixed
    log_in_and_out
    touch fixed.go
    completes "$job"
}

doctor_checks_the_service() {
    report=$(drigs doctor -o json)
    for name in cgroups limits docker RemoveIPC controllers worker; do
        jq -e --arg name $name 'map(select(.name == $name).status) == ["ok"]' <<<"$report"
    done
}

first_boot() {
    run_test units_install_and_start
    run_test job_survives_worker_restart_and_crash
    [ ! -e failures ] || exit 1
    run_test job_opens_only_its_own_gpus
    run_test memory_limit_holds_across_worker_restart
    run_test shared_memory_survives_stopping_both_units
    run_test docker_is_used_when_it_starts_after_the_worker
    run_test jobs_start_before_reboot
}

second_boot() {
    run_test jobs_run_again_after_reboot
    run_test worker_restarts_when_spawned_as_by_systemd_258
    run_test root_worker_runs_jobs_as_their_submitter
    run_test job_opens_only_its_own_gpus
    run_test logout_deletes_shared_memory_until_the_doctors_fix_is_applied
    run_test doctor_checks_the_service
}
