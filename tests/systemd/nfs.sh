# shellcheck shell=bash disable=SC2016,SC2154
# A lab whose homes are on the kernel's NFS server, with root_squash. The guest is the server. Each machine has its own network,
# mounts, processes, host name, boot id, /etc and /var, and reaches the server at an address of its own.
#
#            m1          m2                      m3, whose worker runs as ann
#   /home    NFS 4.2     NFS 4.2                 NFS 4.2
#   /data    NFS 3       the exported disk
#   /opt     its own     its own
exported=/srv/export
started=' is ready: '
worker_flags=(--foreground --worker-env DRIGS_GPUS=simulated:1xT4 --worker-env DRIGS_CPUS=4)

on() { nsenter --target "$(<"$state/$1.pid")" --net --mount --uts --pid --ipc --cgroup env -i PATH="$PATH" HOME=/var/root DRIGS_NO_TOOLS=true "${@:2}"; }
as_ann() { on "$1" setpriv --reuid ann --regid ann --init-groups env HOME=/home/ann USER=ann "${@:2}"; }
# Runs a script as ann, in her home on the machine $1.
at() { as_ann "$1" timeout "$WAIT_SECONDS" bash -ec "cd; $2"; }
admin() { on m1 drigs "$@"; }
submit_at() { at "$1" "cd $2; drigs submit -o json $3" 2>warnings | jq -er .job_id; }
finishes() { on m1 timeout "$WAIT_SECONDS" drigs wait "$1"; }
status_is() { prints "^$2$" jq -r .status <(admin inspect "$1" -o json); }
ran_on() { finishes "$1" && [ "$(admin inspect "$1" -o json | jq -r '[.task_list[].worker_names[]] | unique | join(" ")')" = "$2" ]; }
server_address() { echo "10.77.9.10${1#m}"; }
# Without the address, the server drops the machine's packets.
cut_off() { ip address delete "$(server_address "$1")/32" dev lan; }
reconnect() { ip address replace "$(server_address "$1")/32" dev lan; }

# Submits two tasks from the directory $2 of the machine $1. Each needs a machine's GPU, and waits for the other.
runs_on_both() {
    job=$(submit_at "$1" "$2" "-G 1 -a 0-1 -t 2m ${3:-} -- sh -c 'touch met-\$DRIGS_JOB_ID-\$DRIGS_TASK_ID
        until [ \$(ls | grep -c met-\$DRIGS_JOB_ID-) = 2 ]; do sleep 1; done'")
    if grep -e --files warnings; then false; fi
    [ -n "${3:-}" ] || ran_on "$job" 'm1 m2'
}

start_server() {
    ip link add lan up type bridge
    ip address add 10.77.9.100/24 dev lan
    exportfs -o rw,root_squash,no_subtree_check "10.77.9.0/24:$exported"
}

boot() {
    local disk=$state/$1 server
    server=$(server_address "$1")
    mkdir -p "$disk"/{upper,work,opt,var/{lib,log,root}}
    install -d -m 1777 "$disk"/{tmp,var/tmp}
    rm -f "$disk/ready"
    systemd-run --unit "$1" -p KillSignal=KILL --working-directory "$disk" unshare -nmupiCf --mount-proc --kill-child bash -ec '
        echo "$0" >/proc/sys/kernel/hostname
        mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work etc /etc
        cat /proc/sys/kernel/random/uuid >boot_id
        mount --bind boot_id /proc/sys/kernel/random/boot_id
        for dir in /dev/shm /run /sys/fs/cgroup; do mount -t tmpfs none $dir; done
        for dir in opt tmp var; do mount --bind $dir /$dir; done
        touch ready
        while :; do sleep 1000; done' "$1"
    wait_until test -e "$disk/ready"
    pgrep -P "$(systemctl show --value -p MainPID "$1")" >"$1.pid"
    reconnect "$1"
    ip link add "to-$1" up master lan type veth peer name eth0 netns "$(<"$1.pid")"
    on "$1" sh -ec "ip link set lo up; ip address add 10.77.9.${1#m}/24 dev eth0; ip link set eth0 up; ip route add default dev eth0"
    on "$1" mount -t nfs -o vers=4.2,nosharecache "$server:$exported/home" /home
    case $1 in
    m1) on m1 mount -t nfs -o vers=3,nolock,nosharecache "$server:$exported/data" /data ;;
    m2) on m2 mount --bind $exported/data /data ;;
    esac
}

# Runs the command $2… in the background, as the machine $1's `drigs init` or `drigs join`. It keeps the standard input.
start() {
    : >"$1.log"
    (set +x; "${@:2}" "${worker_flags[@]}") <&0 >"$1.log" 2>&1 &
    wait_until grep -E "$started|^drigs: " "$1.log"
    grep "$started" "$1.log"
}

invitation() { admin cluster invite --worker-only -o json | jq -er .line; }

lab_starts_with_homes_that_root_cannot_enter() {
    dpkg --install /mnt/drigs_*.deb
    install /mnt/micromamba /usr/local/bin
    groupadd vision
    useradd --uid 4321 --groups vision --home-dir /home/ann --shell /bin/bash ann
    mkdir -p /data $exported/{home,data} /etc/nfs.conf.d
    install -d -o ann -g ann -m 700 $exported/home/ann
    install -d -g vision -m 2770 $exported/data/vision $exported/home/vision
    printf '[nfsd]\ngrace-time=10\nlease-time=10\n' >/etc/nfs.conf.d/short-grace.conf
    systemctl restart nfs-server
    start_server
    boot m1
    boot m2
    prints 'Permission denied' on m2 ls /home/ann
    [ "$(on m1 stat -c %d /home)" != "$(on m2 stat -c %d /home)" ]
    start m1 on m1 drigs init
    start m2 on m2 drigs join - <<<"$(invitation)"
    at m1 "$(admin user create ann -o json | jq -er .login)"
    [ "$(at m2 'drigs run -- sh -c "id -un; pwd"')" = $'ann\n/home/ann' ]
}

shared_directory_is_recognized_while_its_files_change() {
    at m1 'mkdir project'
    at m2 'cd project; until [ -e ../stop ]; do date >new; mv new changing; mkdir sub; rmdir sub; sleep 0.2; done' &
    trap 'touch $exported/home/ann/stop; wait' EXIT
    runs_on_both m1 project
    runs_on_both m2 project
}

directory_is_recognized_between_the_server_and_a_client() {
    at m1 'mkdir /data/vision/project'
    runs_on_both m1 /data/vision/project
    runs_on_both m2 /data/vision/project
}

# The copy keeps the owner and the times. It is once on a local disk, and once on the same export.
copy_is_not_recognized() {
    for machine in m1 m2; do on $machine install -d -o ann /opt/project; done
    at m1 'mkdir original; echo new >original/version; cp -a original copy; echo old >copy/version; touch -r original copy'
    on m1 mount --bind $exported/home/ann/original /opt/project
    trap 'on m1 umount /opt/project; on m2 umount /opt/project || true' EXIT
    at m2 'cp -a copy/. /opt/project'
    for place in disk export; do
        [ $place = disk ] || on m2 mount -t nfs -o vers=3,nolock,nosharecache "$(server_address m2):$exported/home/ann/copy" /opt/project
        job=$(submit_at m1 /opt/project "-G 1 -a 0-1 -- sh -c 'sleep 5; grep new version'")
        grep -e '--files \.' warnings
        grep -e --empty-dir warnings
        ran_on "$job" m1
    done
}

conda_environment_in_the_home_is_active() {
    at m1 'mkdir -p channel/noarch package/{bin,info,etc/conda/activate.d}; cd package
        printf "#!/bin/sh\necho \$HOOK on \$DRIGS_WORKER_ID\n" >bin/greet; chmod +x bin/greet
        echo "export HOOK=hello" >etc/conda/activate.d/greet.sh
        find bin etc -type f >info/files
        jq -n "{name: \"greet\", version: \"1\", build: \"0\", build_number: 0, depends: [], noarch: \"generic\"}" >info/index.json
        archive=../channel/noarch/greet-1-0.tar.bz2
        tar -c info bin etc | busybox bzip2 >$archive
        jq --arg sum "$(sha256sum <$archive | cut -c-64)" --argjson size "$(stat -c %s $archive)" \
            "{packages: {\"greet-1-0.tar.bz2\": (. + {sha256: \$sum, size: \$size})}}" info/index.json >../channel/noarch/repodata.json
        micromamba create --yes --prefix ~/env --override-channels --channel file://$HOME/channel greet'
    [ "$(at m1 'eval "$(micromamba shell hook --shell bash)"; micromamba activate ~/env; drigs run -l worker=m2 -- greet')" = 'hello on m2' ]
}

sbatch_writes_into_the_shared_directory() {
    at m1 'mkdir batch; cd batch
        printf "#!/bin/sh\n#SBATCH -N2 -o logs/%%x.out\nsrun sh -c \"touch from-\\\\\$SLURMD_NODENAME\"\necho done\n" >job.sh
        mkdir logs; drigs slurm sbatch --wait job.sh'
    [ "$(stat -c %U $exported/home/ann/batch/{from-m1,from-m2,logs/job.sh.out} | uniq)" = ann ]
    grep -x 'done' $exported/home/ann/batch/logs/job.sh.out
}

# Takes the flags that choose the checkpoint directory. The job saves on m2, and must continue on m1.
continues_from_its_checkpoint() {
    at m1 'mkdir -p training; cat >training/train.sh' <<'END'
[ "$DRIGS_ATTEMPT" = 1 ] || exec cat "$DRIGS_RESTORE_CHECKPOINT"
echo "saved on $DRIGS_WORKER_ID" >"$DRIGS_CHECKPOINT_DIR/step-7.pt"
echo waiting
exec sleep 3600
END
    admin worker drain m1
    trap 'admin worker resume m1; admin worker resume m2' EXIT
    job=$(submit_at m1 training "$* -- sh train.sh")
    wait_until prints waiting admin logs "$job"
    admin worker resume m1
    admin worker drain m2
    admin requeue "$job"
    ran_on "$job" m1
    prints 'saved on m2' admin logs "$job"
}

checkpoint_in_the_home_is_restored_on_another_machine() { continues_from_its_checkpoint --checkpoint-dir shared; }
checkpoint_in_the_home_is_synced() { continues_from_its_checkpoint --checkpoint-dir /home/ann/training/synced --checkpoint-sync; }

dataset_of_a_group_is_read_only() {
    at m1 'mkdir /home/vision/images; echo rows >/home/vision/images/train.csv; drigs dataset create images --worker-path /home/vision/images'
    output=$(at m1 'drigs run -l worker=m2 --dataset images -- sh -c "cd \$DRIGS_DATASET_IMAGES; cat train.csv; ! touch new"' 2>&1)
    grep -x rows <<<"$output"
    grep 'Read-only file system' <<<"$output"
}

# m2 has just used the directory, so its kernel could answer from the cache.
machine_whose_server_stops_answering_gets_no_job_from_it() {
    at m1 'mkdir outage; echo "echo uploaded" >outage/run.sh'
    runs_on_both m1 outage
    writer=$(submit_at m1 outage "-l worker=m2 -- sh -ec 'until [ -e /opt/stop ]; do date >>ticks; sync ticks; sleep 1; done'")
    wait_until test -s $exported/home/ann/outage/ticks
    cut_off m2
    trap 'reconnect m2; touch m2/opt/stop' EXIT
    # The leader reuses a worker's answer for 5 s.
    sleep 6
    job=$(submit_at m1 outage "-G 1 -a 0-1 -- sleep 5")
    grep -e '--files \.' warnings
    ran_on "$job" m1
    [ "$(at m1 'cd outage; drigs run -l worker=m2 --files . -- sh run.sh')" = uploaded ]
    reconnect m2
    touch m2/opt/stop
    ran_on "$writer" m2
    [ "$(admin inspect "$writer" -o json | jq .task_list[0].attempt)" = 1 ]
    runs_on_both m1 outage
}

job_waits_before_reboot() {
    runs_on_both m1 project --hold
    echo "$job" >held
}

# The mounts get other device numbers, and the server has restarted.
directory_is_recognized_after_the_reboot() {
    started='joined the cluster'
    start_server
    boot m2
    boot m1
    start m1 on m1 drigs init
    start m2 on m2 drigs join
    admin release "$(<held)"
    ran_on "$(<held)" 'm1 m2'
}

worker_without_root_keeps_its_data_in_the_home() {
    boot m3
    start m3 as_ann m3 drigs join - <<<"$(invitation)"
    [ -n "$(find $exported/home/ann -name attempts)" ]
    at m1 'mkdir upload; cd upload; echo "{channels: [file://$HOME/channel], dependencies: [greet]}" >environment.yml'
    job=$(submit_at m1 upload "-l worker=m3 -G 1 --project --artifacts out --checkpoint-sync -- sh -ec 'greet >out; date >\$DRIGS_CHECKPOINT_DIR/1.pt'")
    ran_on "$job" m3
    [ "$(at m1 "drigs cp --from store $job:out -")" = 'hello on m3' ]
    at m1 'cd batch; drigs slurm sbatch --wait -w m3 -o third.out --wrap "srun id -un"; grep -x ann third.out'
}

worker_without_root_outlasts_an_outage() {
    job=$(submit_at m1 project "-l worker=m3 -- sh -ec 'echo started; until [ -e /opt/stop ]; do sleep 1; done; echo ended'")
    wait_until prints started admin logs "$job"
    cut_off m3
    trap 'reconnect m3' EXIT
    sleep 60
    at m1 'cd project; timeout 60 drigs run -- true'
    reconnect m3
    touch m3/opt/stop
    ran_on "$job" m3
    prints ended admin logs "$job"
    at m1 'cd project; drigs run -l worker=m3 -- true'
}

worker_without_root_leaves_and_joins_again() {
    at m3 'drigs leave'
    prints '^m1 m2$' jq -r 'map(.name) | sort | join(" ")' <(admin workers -o json)
    start m3 as_ann m3 drigs join - <<<"$(invitation)"
    at m1 'cd project; drigs run -l worker=m3 -- true'
}

# A machine's mounts would wait for the server, which the shutdown may stop first.
stop_machines() { systemctl stop m1 m2 m3 2>/dev/null; }

first_boot() {
    run_test lab_starts_with_homes_that_root_cannot_enter
    [ ! -e failures ] || exit 1
    run_test shared_directory_is_recognized_while_its_files_change
    run_test directory_is_recognized_between_the_server_and_a_client
    run_test copy_is_not_recognized
    run_test conda_environment_in_the_home_is_active
    run_test sbatch_writes_into_the_shared_directory
    run_test checkpoint_in_the_home_is_restored_on_another_machine
    run_test checkpoint_in_the_home_is_synced
    run_test dataset_of_a_group_is_read_only
    run_test machine_whose_server_stops_answering_gets_no_job_from_it
    run_test job_waits_before_reboot
    stop_machines
}

second_boot() {
    run_test directory_is_recognized_after_the_reboot
    run_test worker_without_root_keeps_its_data_in_the_home
    run_test worker_without_root_outlasts_an_outage
    run_test worker_without_root_leaves_and_joins_again
    stop_machines
}
