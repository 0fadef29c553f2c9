"""Selects the rows, measures them, and prints the table."""

import argparse
import contextlib
import re
import shutil
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))
import surface
from surface.harness import Bench, Failure, Result, delete_files
from surface.rows import ROWS

SCALES = {"usual": [1], "large": [10], "both": [1, 10]}
HEADER = "| row | input | DRIGS, s | MiB | plain, s | ratio | time / goal | goal | plain tool |\n" + "|---" * 9 + "|"


def table_line(it: Result) -> str:
    figures = f"{it.seconds:.3f} | {it.mebibytes:.0f} | {it.plain_seconds:.3f} | {it.seconds / it.plain_seconds:.1f} | {it.share:.2f}"
    label = it.row.plain.label.replace("|", r"\|")
    return f"| {it.row.name} | {it.amount} | {figures} | {'met' if it.share <= 1 else 'MISSED'} | {label} |"


def main() -> int:
    parser = argparse.ArgumentParser("benches/surface", description=surface.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", metavar="ROW-PATTERN", help="regular expression to search for in the rows' names")
    parser.add_argument("--size", choices=SCALES, default="both", help="large is ten times usual (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=1, help="runs of each row, of which the median counts (default: %(default)s)")
    parser.add_argument("--controllers", type=int, default=1, help="controllers of each lab (default: %(default)s)")
    parser.add_argument("--list", action="store_true", help="print the selected rows, and measure nothing")
    args = parser.parse_args()
    if min(args.runs, args.controllers) < 1:
        parser.error("--runs and --controllers must be at least 1")
    for pattern in args.patterns:
        if not any(re.search(pattern, row.name) for row in ROWS):
            parser.error(f"no row matches {pattern!r}; see --list")
    rows = [row for row in ROWS if any(re.search(pattern, row.name) for pattern in args.patterns or [""])]
    if args.list:
        for row in rows:
            print(f"{row.name:44}{' / '.join(row.amount.text(scale) for scale in SCALES[args.size]):42}{row.plain.label}")
        return 0
    if missing := [tool for tool in ("time", "curl", "jq", "rsync") if not shutil.which(tool)]:
        parser.error(f"install {', '.join(missing)}")

    results, failed, skipped = [], [], []
    # ext4 creates files slowly soon after many were deleted, so small files stay until the end.
    with tempfile.TemporaryDirectory(prefix="drigs-surface-") as root, contextlib.ExitStack() as stack:
        stack.callback(delete_files, Path(root))
        for scale in SCALES[args.size]:
            with Bench(Path(root, f"x{scale}"), scale, args.controllers) as bench:
                for row in rows:
                    title = f"{row.name}, {row.amount.text(scale)}"
                    if row.needs and not shutil.which(row.needs, path=bench.env["PATH"]):
                        skipped.append(f"skipped: {title} needs {row.needs}")
                        continue
                    try:
                        results.append(bench.measure(row, args.runs))
                        print(table_line(results[-1]), file=sys.stderr)
                    except Failure as failure:
                        failed.append(f"FAILED: {title}")
                        print(f"{failed[-1]}: {failure}", file=sys.stderr)
        missed = sum(it.share > 1 for it in results)
        print(HEADER, *map(table_line, sorted(results, key=lambda it: -it.share)), sep="\n")
        print(f"\n{missed} of {len(results)} rows miss the goal.", *failed, *skipped, sep="\n", flush=True)
    return 2 if failed else 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
