# shellcheck shell=bash
# The commands that the cases use, besides Slurm's own and `probe`.

# job OPTION...: records a job's allocation, its script's variables, and the variables of the tasks of a bare srun.
job() {
  cat >job.sh <<'SCRIPT'
#!/bin/bash
probe script
squeue -h -j "$SLURM_JOB_ID" -o 'nodes=%D cpus=%C list=%N memory=%m partition=%P limit=%l name=%j' | tr ' ' '\n' >allocation.facts
srun probe task
SCRIPT
  sbatch --wait "$@" job.sh >/dev/null
}

# step 'JOB OPTIONS' OPTION...: records the variables of the tasks of one srun in a job.
step() {
  inside "$1" "srun $(printf '%q ' "${@:2}") probe task"
}

# inside 'JOB OPTIONS' SCRIPT: runs a job and prints its standard output. Returns the exit code of `sbatch --wait`.
inside() {
  local options status
  read -ra options <<<"$1"
  printf '#!/bin/bash\n%s\n' "$2" >.script
  sbatch --wait -J job -o .stdout -e .stderr "${options[@]}" .script >/dev/null
  status=$?
  cat .stdout
  cat .stderr >&2
  return $status
}

# held OPTION...: submits a job that does not start, and prints its id.
held() {
  sbatch --parsable --hold "$@" --wrap true
}

# running OPTION...: submits a job that does not end, and prints its id once the script has started.
running() {
  local id
  id=$(sbatch --parsable --mem=100M "$@" --wrap "touch started-\$SLURM_JOB_ID; exec sleep 600") || return
  eventually test -e "started-$id"
  reaches RUNNING "$id"
  echo "$id"
}

# eventually COMMAND...: waits until the command succeeds.
eventually() {
  until "$@"; do sleep 0.05; done
}

# reaches STATE ID: waits until the job, or every task of the array, has the state.
reaches() {
  until [ "$(squeue -h -t all -j "$2" -o %T | sort -u)" = "$1" ]; do sleep 0.05; done
}

# accounted STATE ID [COUNT]: waits until sacct has complete records with the state, which on Slurm is later than in squeue.
accounted() {
  until [ "$(sacct -nXP -j "$2" -o State,Partition | grep -c "^$1.*|.")" = "${3:-1}" ]; do sleep 0.05; done
}

# fields KEY...: records these fields of the output of `scontrol show`.
fields() {
  tr -s ' ' '\n' | grep -E "^($(IFS='|' && echo "$*"))=" >shown.facts
}
