#!/bin/bash
# A Slurm user's script, written against release 2d8b398e. Frozen: do not edit.
set -euxo pipefail
cd "$(mktemp -d -p "$PWD")"
drigs slurm install "$PWD/bin"
PATH=$PWD/bin:$PATH

cat >gpus.sbatch <<'SCRIPT'
#!/bin/bash
#SBATCH --gres=gpu:1 --output=gpus.out
sinfo -hN -n "$SLURMD_NODENAME" -O GresUsed:60
SCRIPT
sbatch --wait gpus.sbatch
grep -E '^gpu:.*:[1-9][0-9]*\(IDX:[0-9][0-9,-]*\)' gpus.out >&2
