# shellcheck shell=bash disable=SC2016
# `drigs init`, `join` and `leave` from the Debian package, with no file edited or copied. `olga` owns the machine. The DRIGS user
# `ann` has no account on it, and works from the account `laptop`.
flags=(--address 127.0.0.1 --worker-env DRIGS_GPUS=simulated:2xT4)
units=(drigs-machine drigs-controller drigs-worker)

# Runs a command in a login session of the account $1.
as() { timeout 300 runuser -l "$1" -c "cd $PWD; $(printf '%q ' "${@:2}")"; }
run_as_ann() { as laptop drigs run "$@"; }
printed_line() { grep -o 'drigs1_[^ ]*' "$1" | sed -n 1p; }
units_are() { [ "$(systemctl "${@:2}" is-active "${units[@]}" | sort -u)" = "$1" ]; }
# The names of olga's units end with $2.
user_units_are() { [ "$(systemctl --user --machine olga@ is-active "${units[@]/%/$2}" | sort -u)" = "$1" ]; }

init_starts_the_units_and_logs_in() {
    dpkg --install /mnt/drigs_*.deb
    for name in olga laptop; do useradd --create-home --shell /bin/bash $name; done
    echo 'olga ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/olga
    as olga sudo drigs init "${flags[@]}" >init.out
    [ ! -s init.out ]
    units_are active
    [ "$(stat -c %U /var/lib/drigs/controller/log.db)" = drigs-controller ]
    [ "$(as olga drigs run -- id -un)" = olga ]
}

init_again_is_harmless() {
    as olga sudo drigs init "${flags[@]}"
    prints COMPLETED as olga drigs jobs -a
}

new_user_logs_in_and_runs_a_job() {
    as olga drigs user create ann >user.out
    as laptop drigs login "$(printed_line user.out)"
    [ "$(run_as_ann -G 1 -- sh -c 'id -un | tee ~/kept')" = drigs-ann ]
}

jobs_read_no_key_token_or_database() {
    job_reads_no_secret run_as_ann
    grep controller-config/secret secrets
    grep controller.pem secrets
}

job_starts_before_reboot() {
    as laptop drigs submit -o json -- sh -c 'echo attempt $DRIGS_ATTEMPT $(cat ~/kept); [ $DRIGS_ATTEMPT -gt 1 ] || sleep 3600' |
        jq -er .job_id >interrupted
    wait_until prints 'attempt 1' as laptop drigs logs "$(<interrupted)"
}

cluster_and_job_survive_the_reboot() {
    wait_until worker_has_joined
    units_are active
    as laptop drigs wait "$(<interrupted)"
    prints 'attempt [2-9] drigs-ann' as laptop drigs logs "$(<interrupted)"
}

# The copy has new inodes, as it would on another disk.
moved_data_runs_again() {
    systemctl stop "${units[@]}"
    cp -a /var/lib/drigs /srv/moved && rm -r /var/lib/drigs && ln -s /srv/moved /var/lib/drigs
    as olga sudo drigs join --moved-data
    wait_until units_are active
    prints 'attempt [2-9] drigs-ann' as laptop drigs logs "$(<interrupted)"
    [ "$(run_as_ann -G 1 -- sh -c 'cat ~/kept')" = drigs-ann ]
}

agent_learns_of_damage_from_the_exit_code() {
    systemctl stop "${units[@]}"
    rm /var/lib/drigs/controller/log.db*
    systemctl start drigs-machine
    wait_until prints 'status=65' journalctl -b -o cat -u drigs-controller
    wait_until prints 'sets that data aside' journalctl -b -o cat -u drigs-machine
}

machine_has_left() {
    units_are inactive
    [ -z "$(find /etc/systemd/system -name 'drigs-*')" ]
    [ ! -e /var/lib/drigs/machine.json ]
    [ ! -e /var/lib/drigs/controller-config ]
}

last_machine_leaves() {
    as olga sudo drigs leave --force
    machine_has_left
}

machine_joins_another_cluster() {
    systemd-run --unit first -E HOME=/root \
        drigs init --foreground --dir /srv/first --name first --address 127.0.0.1 --port 7170 --http-port 8100 --gateway-port 61100
    wait_until as root drigs cluster invite >invite.out
    as olga sudo drigs join "$(printed_line invite.out)" "${flags[@]}"
    wait_until units_are active
    as root drigs user create ann >user.out
    as laptop drigs login "$(printed_line user.out)"
    [ "$(run_as_ann -G 1 -- sh -c 'echo $DRIGS_WORKER_ID $(cat ~/kept)')" = 'guest drigs-ann' ]
    job_reads_no_secret run_as_ann -G 1
}

joined_machine_leaves() {
    trap 'systemctl stop first' EXIT
    as olga sudo drigs leave
    machine_has_left
    as root drigs run -- true
}

init_without_root_uses_user_units() {
    # The guest has no polkit, which would let olga do this herself.
    loginctl enable-linger olga
    as olga drigs init "${flags[@]}"
    user_units_are active -guest
    units_are inactive
    [ "$(as olga drigs run -G 1 -- id -un)" = olga ]
    accounts_check_is 'warning: jobs run as .olga.'
    as olga drigs leave --force
    user_units_are inactive -guest
}

# Starts olga's units as another machine with her home would.
become() {
    systemctl stop "user@$(id -u olga)"
    echo "$1" >/proc/sys/kernel/hostname
    systemctl start "user@$(id -u olga)"
}

machines_without_root_share_a_home() {
    local dir=/home/olga/.config/systemd/user name
    trap 'become guest' EXIT
    as olga drigs init "${flags[@]}"
    # The units of 0.6.0 have no host.
    systemctl stop "user@$(id -u olga)"
    for name in "${units[@]}"; do
        sed '/^ConditionHost/d; s/-guest.service/.service/g' "$dir/$name-guest.service" >"$dir/$name.service"
        rm "$dir/$name-guest.service"
    done
    rm $dir/default.target.wants/drigs-*
    ln -s $dir/drigs-machine.service $dir/default.target.wants/

    become second
    wait_until user_units_are active ''
    as olga drigs init "${flags[@]}"
    become second
    wait_until user_units_are active -second
    user_units_are inactive ''
    [ "$(as olga drigs run -- printenv DRIGS_WORKER_ID)" = second ]

    become guest
    wait_until user_units_are active ''
    user_units_are inactive -second
    as olga drigs join --dir /home/olga/.local/state/drigs/second 2>&1 | tee refusal || true
    grep 'this machine is set up in' refusal
    as olga drigs join
    grep -x ConditionHost=guest $dir/drigs-machine.service
    [ "$(as olga drigs run -- printenv DRIGS_WORKER_ID)" = guest ]
    as olga drigs leave --force
    as olga drigs join --dir /home/olga/.local/state/drigs/second 2>&1 | tee refusal || true
    grep 'belongs to the machine second' refusal

    become second
    wait_until user_units_are active -second
    as olga drigs leave --force
}

commands_find_the_chosen_directory() {
    as olga sudo drigs init "${flags[@]}" --dir /srv/chosen
    as olga sudo drigs join --worker-env DRIGS_LABEL=disk=large
    prints '^/tmp/drigs-[0-9a-f]*/drigs-tmp-' as olga drigs run -l disk=large -- sh -c 'echo kept >$TMPDIR/file; realpath $TMPDIR'
    prints '^/srv/chosen/job-homes/drigs-bob$' as olga drigs run --user bob -- sh -c 'realpath ~'
    grep /srv/chosen/job-tmp /proc/self/mountinfo
    as olga sudo drigs leave --force
    machine_has_left
    [ "$(grep -c /srv/chosen /proc/self/mountinfo)" = 0 ]
}

removing_the_package_stops_all_units() {
    as olga sudo drigs init "${flags[@]}"
    dpkg --remove drigs
    units_are inactive
}

first_boot() {
    run_test init_starts_the_units_and_logs_in
    [ ! -e failures ] || exit 1
    run_test init_again_is_harmless
    run_test new_user_logs_in_and_runs_a_job
    run_test jobs_read_no_key_token_or_database
    run_test job_starts_before_reboot
}

second_boot() {
    run_test cluster_and_job_survive_the_reboot
    run_test jobs_read_no_key_token_or_database
    run_test moved_data_runs_again
    run_test agent_learns_of_damage_from_the_exit_code
    run_test last_machine_leaves
    run_test machine_joins_another_cluster
    run_test joined_machine_leaves
    run_test init_without_root_uses_user_units
    run_test machines_without_root_share_a_home
    run_test commands_find_the_chosen_directory
    run_test removing_the_package_stops_all_units
}
