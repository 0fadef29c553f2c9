# shellcheck shell=bash disable=SC2016
# Who loses when the memory runs out, on a machine of 2G from `drigs init` that a person also uses.
export HOME=/root

task() { drigs inspect "$1" -o json | jq -r '.task_list[0] | "\(.status) \(.attempt)"'; }
is() { prints "^($2)" task "$1"; }
as_pat() { systemd-run --quiet --collect --uid pat --slice user --unit notebook "$@"; }

# Submits a job, and sets $job when it has its memory.
start() {
    job=$(submit "$@")
    wait_until prints loaded drigs logs "$job"
}

# Checks that the job $1 still runs, or runs again and was told of pat. Its command has the argument $2.
survives() {
    wait_until pgrep -f "hold $2"
    wait_until is "$1" RUNNING
    is "$1" 'RUNNING 1$' || prints '\bpat\b' drigs events --job "$1"
}

clean_up() {
    systemctl stop notebook
    drigs jobs -o json | jq '.[].job_id' | xargs -r drigs cancel
    wait_until eval '! pgrep -x hold'
}

init_succeeds() {
    # `hold MIB SECONDS [STEPS [FILE]]` takes MIB in each step, and then reads FILE.
    install /dev/stdin /usr/local/bin/hold <<'END'
#!/usr/bin/perl
my ($mib, $seconds, $steps, $file, @held) = @ARGV;
for (1 .. $steps || 1) { vec($held[$_], ($mib << 20) - 1, 8) = 1; select undef, undef, undef, 0.1 }
if ($file) { open my $in, '<', $file or die $!; 1 while sysread $in, my $block, 1 << 20 }
syswrite STDOUT, "loaded\n";
sleep $seconds;
END
    useradd pat
    dpkg --install /mnt/drigs_*.deb
    drigs init --address 127.0.0.1 --worker-env DRIGS_CPUS=8
}

job_with_many_processes_loses_before_a_smaller_job() {
    start -- hold 300 9000
    large=$(submit -- sh -c 'for n in $(seq 8); do hold 190 9000 || kill -KILL $$ & sleep 1; done; wait')
    wait_until is "$large" FAILED
    prints OUT_OF_MEMORY_HOST drigs inspect "$large" -o json
    is "$job" 'RUNNING 1$'
}

growing_job_loses_before_a_larger_steady_job() {
    start -- hold 850 9000
    # A job that has just loaded its model has grown too.
    sleep 70
    growing=$(submit -- hold 10 9000 300)
    wait_until is "$growing" FAILED
    is "$job" 'RUNNING 1$'
}

job_waits_for_the_memory_of_a_notebook() {
    as_pat -p StandardOutput=truncate:/run/notebook hold 1100 9000
    wait_until grep loaded /run/notebook
    large=$(submit --mem 1100M -- hold 1000 1)
    completes "$(submit --mem 100M -- hold 50 15)"
    systemctl is-active notebook
    prints memory drigs explain "$large"
    systemctl stop notebook
    completes "$large"
}

small_jobs_outlast_a_notebook_that_takes_all_memory() {
    for size in 40 41 42; do
        start -- hold $size 9000
        small[size]=$job
    done
    prints oom-kill systemd-run --wait --collect --uid pat --slice user hold 50 0 60
    for size in "${!small[@]}"; do survives "${small[size]}" "$size"; done
}

job_with_a_full_page_cache_gives_way_to_a_notebook_and_runs_again() {
    truncate -s 600M /srv/dataset
    start --mem 1100M -- hold 950 9000 1 /srv/dataset
    as_pat --wait hold 1100 0
    wait_until is "$job" 'RUNNING [2-9]'
    survives "$job" 950
}

daemons_were_never_killed() { [ "$(systemctl show --value -p NRestarts drigs-controller drigs-worker | xargs)" = '0 0' ]; }

first_boot() {
    run_test init_succeeds
    for name in job_with_many_processes_loses_before_a_smaller_job growing_job_loses_before_a_larger_steady_job \
        job_waits_for_the_memory_of_a_notebook small_jobs_outlast_a_notebook_that_takes_all_memory \
        job_with_a_full_page_cache_gives_way_to_a_notebook_and_runs_again; do
        run_test $name
        clean_up &>/dev/null
    done
    run_test daemons_were_never_killed
}

second_boot() { :; }
