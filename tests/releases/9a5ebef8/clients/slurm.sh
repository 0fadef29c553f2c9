#!/bin/bash
# A Slurm user's script, written against release 9a5ebef8. Frozen: do not edit.
set -euxo pipefail
cd "$(mktemp -d -p "$PWD")"
drigs slurm install "$PWD/bin"
PATH=$PWD/bin:$PATH

first() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]][0][sys.argv[2]])' "$@"; }
contains() { grep -- "$1" >&2; }

cat >train.sbatch <<'SCRIPT'
#!/bin/bash
#SBATCH --job-name=train --tmp=1M # a comment
#SBATCH --output=train.out --propagate=NOFILE
test -d "$TMPDIR"
ulimit -Sn
SCRIPT
job=$(ulimit -Sn 500 && sbatch --parsable --hold train.sbatch)
scontrol update JobId="$job" JobName=renamed Comment=frozen
scontrol show job "$job" | contains Comment=frozen
scontrol write batch_script "$job" copy.sbatch
cmp train.sbatch copy.sbatch
[ "$(squeue --json -j "$job" | first jobs job_state)" = PENDING ]
[ "$(sinfo --json | first nodes cpus)" -gt 0 ]

scontrol release "$job"
drigs wait "$job"
[ "$(cat train.out)" = 500 ]
[ "$(sacct --json -j "$job" | first jobs name)" = renamed ]
