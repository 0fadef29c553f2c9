#!/bin/bash
# A shell script written against release 3716d08. Frozen: do not edit.
set -euxo pipefail

field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }
submit() { drigs submit -o json "$@" | field job_id; }
status() { drigs inspect "$1" -o json | field status; }
exit_code() { "$@" >&2 && echo 0 || echo $?; }

job=$(submit -J greet -G 1 --gpu-mem 8G -t 1h -e WHO=ada --hold -- printenv WHO)
[ "$(status "$job")" = PENDING ]
drigs explain "$job" | grep -i held
drigs update "$job" --priority 7
[ "$(drigs inspect "$job" -o json | field priority)" = 7 ]
drigs release "$job"
drigs wait "$job"
[ "$(drigs logs "$job")" = ada ]
drigs requeue "$job"
drigs wait "$job"

cat >job.sh <<'SCRIPT'
#!/bin/sh
#SBATCH -J sweep --array 0-1
echo "$1 $SLURM_ARRAY_TASK_ID"
SCRIPT
sweep=$(submit -d "afterok:$job" job.sh task)
drigs wait "$sweep"
[ "$(drigs logs "$sweep.1")" = "task 1" ]

printf 'name: fails\nresources: {cpus: 1, memory: 1GB}\nexecution: {entrypoint: sh -c "exit 3"}\n' >job.yaml
[ "$(exit_code drigs submit --wait job.yaml)" != 0 ]
drigs jobs -s failed --name fails | grep 'EXIT 3'

later=$(submit -J later --begin now+1h -- true)
drigs hold "$later"
drigs cancel --name later -s pending
[ "$(status "$later")" = CANCELLED ]
[ "$(exit_code drigs inspect 999999)" = 3 ]

drigs queue-set night --max-gpus 2
drigs queues | grep night
drigs worker drain worker-1 --reason fans
drigs workers | grep fans
drigs worker resume worker-1
drigs gpus | grep worker-1
drigs events --since 1h | grep SUBMITTED
drigs usage --by name -o csv | grep greet
drigs status
drigs policy
drigs cluster status | grep LEADER
drigs cluster backup "backup-$job.drigs"
