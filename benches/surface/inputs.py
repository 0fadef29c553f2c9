"""The inputs that scripts can mention as variables: local files, and jobs in a lab."""

from surface.model import Amount, Input, python

#: Directories of random data: a small project, a few large files, and many small ones.
TREES = {"code": Amount(50, "files of 4 kB"), "bytes": Amount(70, "MB"), "files": Amount(4000, "files")}
LINES = Amount(300_000, "lines")
LOG_ROWS = Amount(30_000, "rows")
STEPS = Amount(100, "steps, 32 tasks")
TASKS = Amount(50, "tasks")
QUEUED = Amount(1000, "held jobs")
#: Tasks and curves of the input `trained`. A task keeps at most 12 curves of 1,000 points without thinning.
RUNS, CURVES = 32, ("loss", "accuracy", "recall", "precision", "rate", "norm", "entropy", "reward", "margin", "speed", "drift", "noise")

SMALL_FILES = """python3 -c "import os
for i in range($n):
    if i % 100 == 0: os.mkdir(f'part{{i // 100}}')
    with open(f'part{{i // 100}}/{{i}}.dat', 'wb') as file: file.write(os.urandom({size}))"; pwd"""
TRAINING_LOG = f"""python3 -c "import json, random
for step in range(1, $n + 1): print(json.dumps(dict(step=step, **{{name: random.random() for name in {CURVES}}})))" >log; echo $PWD/log"""
SERVE = "echo $DRIGS_SERVICE_PORT; exec python3 -m http.server -b 127.0.0.1 -d $0 $DRIGS_SERVICE_PORT 2>/dev/null"


def tree_inputs(tree: str, amount: Amount) -> dict[str, Input]:
    def job(flags: str, target: str = "data") -> Input:
        return Input(amount, f"cd $empty; finish {flags} -- sh -c 'cp -r $0 {target}' ${tree}", in_lab=True)

    return {
        # A copy that `rsync` finds up to date.
        f"{tree}_copy": Input(amount, f"rsync -a ${tree}/ .; pwd"),
        # The tree, after the worker has run a job in it. The client always reads files that changed in the last two seconds.
        f"{tree}_sent": Input(amount, f"cd ${tree}; sleep 2; drigs run --files . -- true; pwd", in_lab=True),
        # Jobs that wrote the tree as `data`.
        f"{tree}_left": job("--files ."),
        f"{tree}_stored": job("--files . --artifacts data"),
        f"{tree}_snapshot": job("--files . --resumable"),
        # A dataset that the worker has.
        f"{tree}_dataset": Input(
            amount, f"drigs dataset create {tree} ${tree} >&2; drigs run --dataset {tree} -- true; echo {tree}", in_lab=True
        ),
    }


INPUTS = {
    "empty": Input(TREES["code"], "touch README; pwd"),
    "code": Input(TREES["code"], SMALL_FILES.format(size=4000)),
    "files": Input(TREES["files"], SMALL_FILES.format(size=500)),
    "bytes": Input(TREES["bytes"], "for i in 0 1 2 3 4 5 6; do head -c $((n / 7))MB /dev/urandom >$i.bin; done; pwd"),
    **{name: it for tree, amount in TREES.items() for name, it in tree_inputs(tree, amount).items()},
    "project": Input(TREES["code"], """cp -r $code/. .; printf '[project]\\nname = "a"\\nversion = "1"\\n' >pyproject.toml; pwd"""),
    # The large size stays below the workers' log limit.
    "lines": Input(LINES, "seq $n | sed 's/^/step /' >lines; echo $PWD/lines"),
    "printed": Input(LINES, "finish -- cat $lines", in_lab=True),
    "csv_log": Input(LOG_ROWS, "{ echo step,loss; seq $n | sed 's/.*/&,&/'; } >log.csv; echo $PWD/log.csv"),
    "training_log": Input(STEPS, TRAINING_LOG),
    "trained": Input(STEPS, f"finish --sweep lr=1,2,3,4 --sweep seed=$(seq -s, {RUNS // 4}) -- sh -c 'cat $0 >$DRIGS_RESULTS_FILE' "
                     "$training_log", in_lab=True),
    "task_files": Input(TASKS, """for i in $(seq $n); do echo "{\\"loss\\": $i}" >$i; done; pwd"""),
    "array": Input(TASKS, "finish -a 1-$n -- sh -c 'tee $DRIGS_RESULTS_FILE <$0/$DRIGS_TASK_ID' $task_files", in_lab=True),
    # The first of many held jobs with the name `listed`, and a file with a line for each.
    "queued": Input(QUEUED, python("jobs = [['train', f'--seed={i}'] for i in range($n)]\n"
                                   "print(c.submit_many(jobs, name='listed', extra={'hold': True}, export='NONE')[0])"), in_lab=True),
    "queue_file": Input(QUEUED, "seq $n | sed 's/.*/& listed HELD train --seed=&/' >queue; echo $PWD/queue"),
    # A running job that serves `bytes` over HTTP, its own port, and its URL at the gateway.
    "server": Input(TREES["bytes"], f"drigs submit --parsable -c 0.1 --service files -- sh -c '{SERVE}' $bytes", in_lab=True),
    "service_url": Input(TREES["bytes"], ": $server; " + python("print(c.wait_for_service('files').urls[0].rstrip('/'))"), in_lab=True),
    "server_port": Input(TREES["bytes"], ": $service_url; drigs logs $server | grep -xE '[0-9]+'", in_lab=True),
}
