"""Logs, and the standard input and output of jobs."""

from surface.inputs import LINES, TASKS, TREES
from surface.model import Plain, Row, rows

CAT = Plain("cat", "cat $lines")
SAME_LINES = "cmp out $lines"
SAME_BYTES = "cat $bytes/* | cmp - out"
PRINT = "sys.stdout.writelines(line + os.linesep for line in {})"


def read_log(area: str, lab: str = "") -> list[Row]:
    return rows(
        f"{area}/read-log", LINES, CAT, SAME_LINES, lab=lab,
        cli="drigs logs $printed", python=PRINT.format("c.logs('$printed')"), http="api jobs/$printed/logs",
    )


ROWS = [
    *read_log("output"),
    *read_log("tls", lab="tls"),
    *rows(
        "output/tail", LINES, Plain("tail", "tail -n 20 $lines"), "tail -n 20 $lines | cmp - out",
        cli="drigs logs -n 20 $printed", python=PRINT.format("c.logs('$printed', tail=20)"), http='api "jobs/$printed/logs?tail=20"',
    ),
    *rows("output/timestamps", LINES, Plain("sed", "sed 's/^/12:00:00 /' $lines"), "matches $n ' step '", cli="drigs logs -t $printed"),
    *rows(
        "output/follow", LINES, CAT, SAME_LINES,
        cli="drigs logs -f $(drigs submit --parsable -- cat $lines)",
        python=PRINT.format("c.logs(c.submit('cat $lines'), follow=True)"),
        http='api "jobs/$(post "{execution: {entrypoint: cat $lines}}")/logs?follow=true"',
    ),
    *rows("output/run", LINES, CAT, SAME_LINES, cli="drigs run -- cat $lines", slurm="srun cat $lines"),
    *rows("output/file", LINES, CAT, "cmp log $lines", slurm='sbatch --wait -o log --wrap "cat $lines"'),
    *rows("output/all-tasks", TASKS, Plain("cat", "cat $task_files/*"), "matches $n loss", cli="drigs logs --all $array"),
    *rows(
        "pipe/stdin", TREES["bytes"], Plain("cat | cksum", "cat $bytes/* | cksum"), 'equal "$(<out)" "$(cat $bytes/* | cksum)"',
        cli="cat $bytes/* | drigs run -- cksum", slurm="cat $bytes/* | srun cksum",
    ),
    *rows(
        "pipe/stdout", TREES["bytes"], Plain("cat | cat", "cat $bytes/* | cat"), SAME_BYTES,
        cli="drigs run -- cat $bytes/* | cat", slurm="srun cat $bytes/* | cat",
    ),
    *rows(
        "pipe/filter", LINES, Plain("cat | grep", "cat $lines | grep step"), SAME_LINES,
        cli="cat $lines | drigs run -- grep step", slurm="cat $lines | srun grep step",
    ),
]
