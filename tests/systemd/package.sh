# shellcheck shell=bash disable=SC2016
# The Debian package's units, configured by hand: a new installation, and an upgrade from the released package.
export DRIGS_CONTROLLERS=127.0.0.1:7070 DRIGS_TOKEN_FILE=/etc/drigs/token

run_as_ann() { timeout "$WAIT_SECONDS" drigs run -u ann "$@"; }

# The released manual gives the secret to the group `drigs`.
new_installation_keeps_secrets_from_jobs() {
    dpkg --install /mnt/drigs_*.deb
    configure drigs
    [ "$(run_as_ann -- id -un)" = drigs-ann ]
    job_reads_no_secret run_as_ann
}

job_reaches_its_files_during_a_worker_restart() {
    touch input
    job=$(submit --files input -- sh -ec 'echo started; until [ -e /srv/test/restart.go ]; do test -e $PWD/input; done')
    wait_until prints started drigs logs "$job"
    restart_worker
    touch restart.go
    completes "$job"
}

removal_stops_the_services() {
    dpkg --purge drigs
    [ "$(systemctl is-active drigs-controller drigs-worker)" = $'inactive\ninactive' ]
    rm -r /etc/drigs /var/lib/drigs
    userdel drigs-controller
    groupdel drigs
}

# The old package has the release's scripts, units and settings, with the current programs.
upgrade_keeps_the_account_and_running_jobs() {
    tar -xf /mnt/release.tar
    dpkg-deb --raw-extract /mnt/drigs_*.deb old
    rm -r old/usr/lib old/DEBIAN/md5sums
    install -t old/DEBIAN deploy/package/debian/p*
    install -m 644 -t old/etc/drigs deploy/systemd/*.env
    install -D -m 644 -t old/usr/lib/systemd/system deploy/systemd/*.service
    sed -i 's|/usr/local/|/usr/|; s/^Version:.*/Version: 0.2.0/' old/usr/lib/systemd/system/* old/DEBIAN/control
    dpkg-deb -Znone --build old old.deb
    dpkg --install old.deb
    rm -r old old.deb
    configure drigs
    job=$(submit -- sh -ec 'echo attempt $DRIGS_ATTEMPT; until [ -e upgrade.go ]; do sleep 1; done; id -un >~/kept')
    wait_until prints attempt drigs logs "$job"
    dpkg --install /mnt/drigs_*.deb
    systemctl restart drigs-controller
    restart_worker
    touch upgrade.go
    completes "$job"
    [ "$(drigs logs "$job")" = 'attempt 1' ]
}

old_installation_survives_a_reboot() {
    wait_until worker_has_joined
    [ "$(run_as_ann -- sh -c 'cat ~/kept')" = drigs ]
}

the_manuals_commands_separate_the_accounts() {
    separate_accounts /usr
    [ "$(run_as_ann -- id -un)" = drigs-ann ]
    job_reads_no_secret run_as_ann
}

first_boot() {
    run_test new_installation_keeps_secrets_from_jobs
    run_test job_reaches_its_files_during_a_worker_restart
    run_test removal_stops_the_services
    run_test upgrade_keeps_the_account_and_running_jobs
}

second_boot() {
    run_test old_installation_survives_a_reboot
    run_test the_manuals_commands_separate_the_accounts
}
