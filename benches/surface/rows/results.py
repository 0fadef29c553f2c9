"""Results, curves and measurements."""

import json

from surface.inputs import CURVES, LINES, LOG_ROWS, RUNS, STEPS, TASKS
from surface.model import Amount, Plain, Row, rows

ALL_LOGS = f"$(printf \"$training_log %.0s\" $(seq {RUNS}))"
POINTS = Plain("awk prints each point", f"awk -F '[:,]' '{{ for (i = 3; i < NF; i += 2) print $2, $i, $(i + 1) }}' {ALL_LOGS}")
SCAN = Plain("awk sums a column", f"awk -F '[:,]' '{{ sum += $4 }} END {{ print sum }}' {ALL_LOGS}")
POINT_COUNT = f"$((n * {RUNS * len(CURVES)}))"


def afterwards(name: str, amount: Amount, plain: Plain, command: str, flag: str, key: str, value: str) -> list[Row]:
    """Returns rows that name the source of a finished job's results, and end when the last value is visible."""
    body = json.dumps({key: value if key == "results" else [value]})
    return rows(
        f"results/{name}", amount, plain, "grep -qw $n out", f"cd $empty; finish --files . -- {command}",
        cli=f"""drigs update $job {flag} '{value}' >&2; shown() {{ drigs results $job | grep -w $n; }}; eventually shown""",
        python=f"import time; c.update('$job', {key}='{value}')\n"
        "while (loss := c.results('$job')[0].numbers.get('loss')) != $n: time.sleep(0.02)\nprint(loss)",
        http=f"""api jobs/$job -X PATCH --json '{body}' >&2; shown() {{ api jobs/$job/tasks | grep '"loss":"'$n; }}; eventually shown""",
    )


ROWS = [
    *rows(
        "results/table", TASKS, Plain("cat | sort", "cat $task_files/* | sort -k2n"), "matches $n COMPLETED",
        cli="drigs results $array --sort loss",
        python="for it in c.results('$array'): print(it.status, it.numbers['loss'])",
        http='api "results?jobs=$array"',
    ),
    *rows("results/curves-table", STEPS, POINTS, f"equal $(wc -l <out) $(({POINT_COUNT} + 1))", cli="drigs results $trained --curves"),
    *rows("results/curves-csv", STEPS, POINTS, f"equal $(wc -l <out) $(({POINT_COUNT} + 1))", cli="drigs results $trained --curves -o csv"),
    *rows(
        "results/curves-json", STEPS, POINTS, f"equal $(jq -s '[.[][].curves[].values | length] | add' out) {POINT_COUNT}",
        cli="drigs results $trained --curves -o json", http='pages "jobs/$trained/curves?"',
    ),
    *rows(
        "results/curves", STEPS, POINTS, f"equal $(<out) {POINT_COUNT}",
        python="print(sum(len(curve.values) for task in c.curves('$trained') for curve in task.curves))",
    ),
    *rows(
        "results/best", STEPS, SCAN, f"matches {RUNS} COMPLETED",
        cli="drigs results $trained --sort-min loss",
        python="for it in c.compare('$trained', min='loss').tasks: print(it.status, it.best.value)",
        http='api "results?jobs=$trained&min=loss"',
    ),
    *rows(
        "results/mean-curves", STEPS, SCAN, "equal $(wc -l <out) $((4 * n))",
        cli="drigs results $trained --curves --key loss --group-by lr -o csv | tail -n +2",
        python="for it in c.mean_curves('$trained', key='loss', group_by='lr'): print(*it.mean, sep=os.linesep)",
        http="""api "curves?jobs=$trained&key=loss&group_by=lr" | jq '.groups[].mean[]'""",
    ),
    *rows(
        "results/write-log", LOG_ROWS, Plain("cp; awk", "cp $csv_log log.csv; awk -F, '{ sum += $2 } END { print sum }' log.csv"),
        "equal $(drigs results $(<out) -o json | jq '.[0].numbers.loss') $n",
        cli="cd $empty; finish --files . --results log.csv -- cp $csv_log log.csv",
    ),
    *afterwards(
        "update-log", LOG_ROWS, Plain("awk sums a column", "awk -F, '{ sum += $2 } END { print sum }' $csv_log"),
        "cp $csv_log log.csv", "--results", "results", "log.csv",
    ),
    *afterwards(
        "update-pattern", LINES, Plain("grep -o", "grep -oE 'step [0-9]+' $lines | tail -n 1"),
        "cat $lines", "--results-pattern", "results_patterns", "step (?P<loss>[0-9]+)",
    )[:1],
    *rows(
        "results/metrics", TASKS, Plain("cat", "cat $task_files/*"), "grep -q cpu_seconds out",
        cli="drigs inspect $array -o json", python="print(c.metrics('$array'))", http="api jobs/$array/metrics",
    ),
]
