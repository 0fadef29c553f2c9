#!/bin/bash
# A Slurm user's script, written against release 9044bca7. Frozen: do not edit.
set -euxo pipefail
cd "$(mktemp -d -p "$PWD")"
drigs slurm install "$PWD/bin"
PATH=$PWD/bin:$PATH

cat >curve.sbatch <<'SCRIPT'
#!/bin/bash
#SBATCH --job-name=slurm-curve --output=curve.out
printf '{"step": %s, "loss": %s}\n' 1 0.5 2 0.25 >>"$DRIGS_RESULTS_FILE"
SCRIPT
job=$(sbatch --parsable --wait curve.sbatch)
[ "$(drigs results "$job" --curves -o csv | wc -l)" = 3 ]
drigs jobs --search slurm-curve | grep -w "$job" >&2
