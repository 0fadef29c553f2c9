# shellcheck shell=bash disable=SC2016
# Careless jobs on a machine from `drigs init` and the Debian package. The guest has systemd 252, which lacks DelegateSubgroup=.
export HOME=/root

# Prints a command that holds $1 of memory for $2 seconds.
hold() { echo "dd if=/dev/zero bs=$1 count=1 2>/dev/null | { head -c 1 >/dev/null; echo loaded; sleep $2; }"; }
has_ended() { prints 'COMPLETED|FAILED' drigs explain "$1"; }
jobs_unit() { systemctl list-units --plain | awk '/DRIGS jobs/ { print $1 }'; }
careful_job_is_unharmed() { pgrep -f '^dd .*bs=500M' && prints RUNNING drigs explain "$(<careful)" && [ "$(drigs logs "$(<careful)")" = loaded ]; }

init_gives_the_jobs_limits() {
    echo 1500 >/proc/sys/kernel/threads-max
    dpkg --install /mnt/drigs_*.deb
    drigs init --address 127.0.0.1 --worker-env DRIGS_CPUS=8
    submit --mem 600M -- sh -ec "$(hold 500M 9000) & while :; do sleep 1; done" >careful
    wait_until careful_job_is_unharmed
    [ "$(ps -o ni= "$(systemctl show --value -p MainPID drigs-controller)")" -eq -10 ]
}

limits_and_jobs_outlast_restarts_of_the_agent() {
    rm -f memory.go
    job=$(submit --mem 64M -- sh -c 'echo started; until [ -e memory.go ]; do sleep 1; done; dd if=/dev/zero of=/dev/null bs=200M count=1')
    wait_until prints started drigs logs "$job"
    restart_worker
    pid=$(worker_pid)
    kill -KILL "$pid"
    wait_until worker_is_new "$pid"
    touch memory.go
    wait_until prints OUT_OF_MEMORY_HOST drigs inspect "$job" -o json
}

job_without_a_request_loses_its_memory_first() {
    before=$(grep oom_kill /proc/vmstat)
    wait_until has_ended "$(submit -- sh -c "for n in \$(seq 10); do $(hold 150M 10) & done; wait")"
    [ "$(grep oom_kill /proc/vmstat)" != "$before" ]
    careful_job_is_unharmed
}

job_cannot_take_all_processes() {
    job=$(submit -- sh -c 'for n in $(seq 2000); do sleep 600 & done')
    wait_until prints 'refused a process or thread, and can have 281' drigs explain "$job"
    careful_job_is_unharmed
}

job_leaves_no_shared_memory() {
    completes "$(submit -- sh -ec 'touch $TMPDIR/left /dev/shm/left')"
    wait_until eval '[ -z "$(find /tmp /dev/shm -name left)" ]'
}

job_reads_its_limits() {
    job=$(submit --mem 64M -- sh -ec 'cd /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup); cat memory.max ../memory.max pids.max cpu.max')
    completes "$job"
    prints "^$((128 << 20))$" drigs logs "$job"
}

# https://github.com/awslabs/awsome-distributed-ai/pull/1165
needrestart_leaves_the_jobs_and_their_limits() {
    unit=$(jobs_unit) worker=$(worker_pid) libc=/usr/lib/x86_64-linux-gnu/libc.so.6
    main=$(systemctl show --value -p MainPID "$unit")
    cp -p $libc $libc.new
    mv $libc.new $libc
    echo '$nrconf{blacklist_rc} = [qr(^guest-test)];' >/etc/needrestart/conf.d/test.conf
    prints "$unit" needrestart -l -b
    needrestart -l -r a
    wait_until worker_is_new "$worker"
    [ "$(systemctl show --value -p MainPID "$unit")" = "$main" ]
    job_reads_its_limits
    careful_job_is_unharmed
}

# As after `pkill sleep`.
limits_outlast_the_main_process_of_the_jobs_service() {
    unit=$(jobs_unit)
    running=$(submit -- sh -c 'echo started; sleep 9000')
    wait_until prints started drigs logs "$running"
    kill "$(systemctl show --value -p MainPID "$unit")"
    job_reads_its_limits
    restart_worker
    job_reads_its_limits
    [ "$(drigs logs "$running")" = started ]
    drigs cancel "$running"
    wait_until test ! -e "/sys/fs/cgroup/system.slice/$unit"
    job_reads_its_limits
    systemctl is-active "$unit"
}

job_runs_again_after_the_reboot() {
    wait_until worker_has_joined
    wait_until pgrep -f '^dd .*bs=500M'
    drigs cancel "$(<careful)"
}

leaving_stops_the_service_of_the_jobs() {
    prints 'DRIGS jobs' systemctl list-units
    drigs leave --force
    [ "$(systemctl list-units | grep -c 'DRIGS jobs')" = 0 ]
}

first_boot() {
    run_test init_gives_the_jobs_limits
    run_test limits_and_jobs_outlast_restarts_of_the_agent
    run_test job_without_a_request_loses_its_memory_first
    run_test job_cannot_take_all_processes
    run_test job_leaves_no_shared_memory
    run_test job_reads_its_limits
    run_test needrestart_leaves_the_jobs_and_their_limits
}

second_boot() {
    run_test job_runs_again_after_the_reboot
    run_test limits_and_jobs_outlast_restarts_of_the_agent
    run_test limits_outlast_the_main_process_of_the_jobs_service
    run_test leaving_stops_the_service_of_the_jobs
}
