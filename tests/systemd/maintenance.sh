# shellcheck shell=bash disable=SC2016
# Adoption, upgrades and restores of a managed machine. One job runs from before the adoption until after the upgrades.
export HOME=/root

run_as_ann() { timeout "$WAIT_SECONDS" drigs run -u ann "$@"; }
program() { drigs cluster machines -o json | jq -er '.[0].program'; }
runs_program() { [ "$(readlink "/proc/$(systemctl show --value -p MainPID "drigs-$1")/exe")" = "/var/lib/drigs/programs/$2/drigs" ]; }
all_units_run() { runs_program machine "$1" && runs_program controller "$1" && runs_program worker "$1"; }
newest_backup() { find /var/lib/drigs/backups -maxdepth 1 -name '2*' | sort | tail -n 1; }
backup_is_not() { [ "$(newest_backup)" != "$1" ]; }

data_is_intact() {
    [ "$(drigs cp "$(<stored)":out -)" = weights ]
    run_as_ann --secret KEY -- sh -c '[ "$KEY" = sesame ]'
}

packaged_services_run_with_tls() {
    dpkg --install /mnt/drigs_*.deb
    drigs cluster certificates --dir /root/tls --hosts lab
    install -m 640 -g drigs-controller -t /etc/drigs /root/tls/{ca.pem,lab.pem,lab.key}
    echo DRIGS_TLS_CA=/etc/drigs/ca.pem | tee -a /etc/drigs/*.env
    printf 'DRIGS_TLS_%s\n' CERT=/etc/drigs/lab.pem KEY=/etc/drigs/lab.key >>/etc/drigs/controller.env
    echo DRIGS_CPUS=8 >>/etc/drigs/worker.env
    configure drigs-controller
    drigs --token-file /etc/drigs/token --tls-ca /etc/drigs/ca.pem user create root --role admin | sh
    printf sesame | drigs secret set KEY --user ann
    submit --artifacts out -- sh -c 'echo weights >out' >stored
    completes "$(<stored)"
    submit -- sh -c 'echo attempt $DRIGS_ATTEMPT; until [ -e /srv/test/finish ]; do sleep 1; done' >running
    wait_until prints attempt drigs logs "$(<running)"
}

init_adopts_them() {
    drigs init --adopt --ca-key /root/tls/ca.key --backup-every 1m
    all_units_run "$(program)"
    data_is_intact
    job_reads_no_secret run_as_ann
}

broken_programs_are_rolled_back() {
    old=$(program)
    for daemon in controller worker; do
        prints "stopped at the $daemon on guest: rolled back" drigs cluster upgrade /mnt/broken-$daemon
        wait_until runs_program $daemon "$old"
        run_as_ann -- true
    done
}

crashes_on_probation_are_rolled_back() {
    old=$(program)
    prints 'rolled back' drigs cluster upgrade /mnt/crashing
    wait_until all_units_run "$old"
    data_is_intact
}

program_is_replaced_without_a_quorum() {
    old=$(program)
    { cat /usr/bin/drigs; echo 1; } >repaired
    systemctl stop drigs-machine
    systemctl stop drigs-controller
    drigs join --program repaired
    rm repaired
    [ "$(program)" != "$old" ]
    wait_until all_units_run "$(program)"
}

upgrade_restarts_all_units() {
    old=$(program)
    { cat /usr/bin/drigs; echo 2; } >new
    drigs cluster upgrade new
    rm new
    program >upgraded
    [ "$(<upgraded)" != "$old" ]
    wait_until all_units_run "$(<upgraded)"
}

job_was_never_restarted() {
    touch finish
    completes "$(<running)"
    [ "$(drigs logs "$(<running)")" = 'attempt 1' ]
}

upgrade_survives_the_reboot() {
    wait_until worker_has_joined
    all_units_run "$(<upgraded)"
    data_is_intact
}

backup_is_restored_in_place() {
    wait_until backup_is_not "$(newest_backup)"
    systemctl stop drigs-machine
    cp -a "$(newest_backup)" /root/backup
    prints 'still works' drigs init --restore /root/backup
    systemctl stop drigs-controller
    rm -r /var/lib/drigs/controller
    drigs init --restore /root/backup --yes
    data_is_intact
}

backup_is_restored_on_an_empty_machine() {
    drigs leave --force
    rm -r /var/lib/drigs /etc/drigs/*
    drigs init --restore /root/backup --address 127.0.0.1 --name second --yes
    drigs worker delete guest --yes
    data_is_intact
    job_reads_no_secret run_as_ann
}

machine_takes_a_new_address() {
    prints 'renews your login' drigs join --moved second=127.0.0.2
    drigs join
    wait_until prints 127.0.0.2:7070 drigs cluster status
    data_is_intact
}

first_boot() {
    run_test packaged_services_run_with_tls
    run_test init_adopts_them
    [ ! -e failures ] || exit 1
    run_test broken_programs_are_rolled_back
    run_test crashes_on_probation_are_rolled_back
    run_test program_is_replaced_without_a_quorum
    run_test upgrade_restarts_all_units
    run_test job_was_never_restarted
}

second_boot() {
    run_test upgrade_survives_the_reboot
    run_test backup_is_restored_in_place
    run_test backup_is_restored_on_an_empty_machine
    run_test machine_takes_a_new_address
}
