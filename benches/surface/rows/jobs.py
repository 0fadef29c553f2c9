"""Submitting, changing and listing jobs, and the views of the cluster."""

from surface.inputs import QUEUED, TASKS
from surface.model import Amount, Plain, Row, rows

IN_TURN, JOBS, CALLS = Amount(2, "jobs in turn"), Amount(100, "jobs"), Amount(4, "calls")
LOOP = Plain("shell loop", "for i in $(seq $n); do /bin/echo $i; done")
TRUE = Plain("true", "/bin/true")
HELD = "drigs submit --parsable --hold -- true"
ALL_EXIST = """equal "$(drigs jobs -o json -n 10000 $(<out) | jq length)" $n"""
BATCHES = """for ((i = 0; i < n; i += 500)); do
    jq -nc "{jobs: [range($i; [$i + 500, $n] | min) | {spec: {hold: true, execution: {entrypoint: [\\"echo\\", tostring]}}}]}" |
        api batches --json @- | jq -r '.jobs[].accepted.job_id'
done"""


def beside_queue(name: str, check: str, prepare: str = "", plain: Plain = TRUE, **ways: str) -> list[Row]:
    """Returns rows that run in a lab with many held jobs."""
    return rows(name, QUEUED, plain, check, f": $queued; {prepare}", lab="queue", cold=False, **ways)


def view(name: str, word: str, call: str, route: str, cli: str = "", **others: str) -> list[Row]:
    """Returns the rows of a view whose output has `word`."""
    ways = {"cli": f"drigs {cli or name}", "python": f"print(c.{call})", "http": f'api "{route}"', **others}
    return beside_queue(f"view/{name}", f'grep -qiE "{word}" out', "", TRUE, **ways)


ROWS = [
    *rows(
        "jobs/run", IN_TURN, LOOP, "seq $n | cmp - out",
        cli="for i in $(seq $n); do drigs run -- echo $i; done",
        python="for i in range($n): print(*c.logs(c.submit(f'echo {i + 1}'), follow=True))",
        http='for i in $(seq $n); do api jobs/$(post_and_wait "{execution: {entrypoint: echo $i}}")/logs; done',
        slurm="for i in $(seq $n); do srun echo $i; done",
    ),
    *rows("jobs/run-gpu", IN_TURN, LOOP, "seq $n | cmp - out", cli="for i in $(seq $n); do drigs run -G 1 -- echo $i; done"),
    *rows(
        "jobs/batch-script", IN_TURN, LOOP, "seq $n | cmp - log",
        slurm='for i in $(seq $n); do sbatch --wait -o log --open-mode=append --wrap "srun echo $i"; done',
    ),
    *rows(
        "jobs/chain", IN_TURN, LOOP, "seq $n | cmp - log",
        cli='for i in $(seq $n); do job=$(drigs submit --parsable ${job:+-d afterok:$job} -- sh -c "echo $i >>log"); done; drigs wait $job',
    ),
    *rows(
        "jobs/array", TASKS, LOOP, "completed $(<out) $n",
        cli="finish -a 1-$n -- echo",
        python="print(c.wait(c.map('echo', range($n))).job_id)",
        http='post_and_wait "{array: 1-$n, execution: {entrypoint: echo}}"',
        slurm="sbatch --parsable --wait -a 1-$n -o /dev/null --wrap echo",
    ),
    *rows(
        "jobs/executor", CALLS, Plain("shell loop of python3", "for i in $(seq $n); do python3 -c 'print(1)'; done"), "seq $n | cmp - out",
        python="with drigs.Executor(c) as pool: print(*pool.map(abs, range(1, $n + 1)), sep=os.linesep)",
    ),
    *rows(
        "jobs/submit-many", JOBS, LOOP, ALL_EXIST, "seq $n | sed 's/.*/---\\nexecution: {entrypoint: echo &}/' >jobs.yaml",
        cli="drigs submit --parsable --hold jobs.yaml",
        python="print(*c.submit_many([f'echo {i}' for i in range($n)], extra={'hold': True}))",
        http=BATCHES,
    ),
    *beside_queue(
        "jobs/submit", "drigs explain $(<out) | grep -i held",
        cli=HELD, python="print(c.submit('true', extra={'hold': True}))", http="post '{hold: true, execution: {entrypoint: echo}}'",
        slurm="sbatch --parsable --hold --wrap true",
    ),
    *beside_queue(
        "jobs/cancel", "has_status $job CANCELLED", HELD,
        cli="drigs cancel $job", python="c.cancel('$job')", http="api jobs/$job/cancel -X POST", slurm="scancel $job",
    ),
    *beside_queue(
        "jobs/release", "drigs wait --timeout 1m $job", HELD,
        cli="drigs release $job", python="c.release('$job')", http="api jobs/$job/release -X POST", slurm="scontrol release $job",
    ),
    *beside_queue(
        "jobs/requeue", "drigs wait $job; equal $(wc -l <log) 2", "finish -- sh -c 'echo >>log'",
        cli="drigs requeue $job", python="c.requeue('$job')", http="api jobs/$job/requeue -X POST", slurm="scontrol requeue $job",
    ),
    *beside_queue(
        "jobs/rerun", "drigs wait $(<out); equal $(wc -l <log) 2", "finish -- sh -c 'echo >>log'",
        cli="drigs rerun --parsable $job", python="print(c.rerun('$job'))", http="post {} jobs/$job/rerun",
    ),
    *beside_queue(
        "jobs/update", "equal $(squeue -h -j $job -o %l) 2:00:00", HELD,
        cli="drigs update $job --time 2h", python="c.update('$job', time_limit='2h')",
        http="""api jobs/$job -X PATCH --json '{"time_limit": "2h"}'""", slurm="scontrol update JobId=$job TimeLimit=2:00:00",
    ),
    *beside_queue(
        "jobs/grant", """api jobs/$job | jq -e '.readers == ["*"]'""", HELD,
        cli="drigs grant $job --everyone", python="c.grant('$job', '*')", http="api jobs/$job/readers/%2A -X PUT",
    ),
    *beside_queue(
        "jobs/secret", "drigs run --secret KEY -- sh -c 'test $KEY = value-of-key'; drigs secret delete KEY",
        cli="echo value-of-key | drigs secret set KEY", python="c.set_secret('KEY', 'value-of-key')",
        http="""api secrets/KEY -X PUT --json '{"value": "value-of-key"}'""",
    ),
    *beside_queue(
        "view/jobs", "matches $n listed", "", Plain("cat", "cat $queue_file"),
        cli="drigs jobs --name listed -n $n", python="for it in c.jobs(name='listed'): print(it.name)",
        http="pages 'jobs?name=listed&limit=1000&spec=false'", slurm="squeue -n listed",
    ),
    *beside_queue("view/history", "matches $n listed", "", Plain("cat", "cat $queue_file"), slurm="sacct -X --name listed"),
    *beside_queue(
        "view/search", "matches 1 listed", "", Plain("grep", "grep seed=$((n - 1)) $queue_file"),
        cli="drigs jobs --search seed=$((n - 1))", python="for it in c.jobs(search='seed=$((n - 1))'): print(it.name)",
        http='pages "jobs?search=seed%3D$((n - 1))&spec=false"',
    ),
    *view("inspect", "listed", "job('$queued').name", "jobs/$queued", "inspect $queued", slurm="scontrol show job $queued"),
    *view("explain", "held", "explain('$queued')", "jobs/$queued/explain", "explain $queued"),
    *view("status", "worker", "status()", "status"),
    *view("workers", "worker-1", "workers()", "workers"),
    *beside_queue("view/nodes", "matches 1 idle", slurm="sinfo -N"),
    *view("gpus", "T4", "gpus()", "gpus"),
    *view("events", "submitted", "events()", "events"),
    *view("usage", "gpu", "usage()", "usage"),
    *view("utilization", "gpu", "utilization()", "utilization"),
    *view("share", "default", "share()", "share"),
]
