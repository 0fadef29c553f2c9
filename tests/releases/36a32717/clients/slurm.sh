#!/bin/bash
# A Slurm user's script, written against release 36a32717. Frozen: do not edit.
set -euxo pipefail
cd "$(mktemp -d -p "$PWD")"
drigs slurm install "$PWD/bin"
PATH=$PWD/bin:$PATH

exit_code() { "$@" >&2 && echo 0 || echo $?; }
contains() { grep -- "$1" >&2; }

sbatch --version | contains '^slurm 22\.05\.[0-9]*$'
sinfo -h -o %P | contains '^default\*$'
[ "$(scontrol show hostnames 'gpu[08-10]' | xargs)" = "gpu08 gpu09 gpu10" ]

cat >train.sbatch <<'SCRIPT'
#!/bin/bash
#SBATCH --job-name=train --nodes=1 --ntasks=2 --gres=gpu:1 --time=10:00
#SBATCH --output=%x-%j.out --comment=frozen
echo "$SLURM_JOB_NAME $SLURM_NTASKS $1"
srun --label printenv SLURM_PROCID | sort
squeue -h -j "$SLURM_JOB_ID" -o %T
SCRIPT
job=$(sbatch --parsable --hold train.sbatch first)
scontrol update JobId="$job" TimeLimit=20:00
[ "$(squeue -h -j "$job" -o '%j %T %r %l')" = "train PENDING JobHeldUser 20:00" ]
scontrol show job "$job" | contains Comment=frozen
scontrol release "$job"

array=$(sbatch --parsable --wait --dependency="afterok:$job" --array=1-3:2 -o %A_%a.out --wrap 'printenv SLURM_ARRAY_TASK_ID')
[ "$(cat "train-$job.out")" = $'train 2 first\n0: 0\n1: 1\nRUNNING' ]
[ "$(cat "${array}_3.out")" = 3 ]
[ "$(sacct -nPX -j "$job" -o JobName,State,ExitCode)" = "train|COMPLETED|0:0" ]

[ "$(echo piped | srun cat)" = piped ]
[ "$(exit_code salloc srun sh -c 'exit 3')" = 3 ]

later=$(sbatch --begin=now+1hour --wrap true | sed -n 's/^Submitted batch job //p')
scancel "$later"
sacct -nPX -j "$later" -o State | contains ^CANCELLED
