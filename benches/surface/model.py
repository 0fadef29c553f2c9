"""The types of the benchmark's tables.

A *script* is Bash code that runs in a new directory, with `-euo pipefail` and the functions of `prelude.sh`. `$n` is the count of its
row's or input's amount. Each name of `inputs.INPUTS` is a variable too, and an input is built when a script first mentions it.
"""

from dataclasses import dataclass
from typing import NamedTuple


class Amount(NamedTuple):
    usual: int
    unit: str

    def text(self, scale: int) -> str:
        return f"{self.usual * scale:,} {self.unit}"


class Input(NamedTuple):
    """A script whose output is the variable's value. It runs once for each size, or with `in_lab` once in each lab."""

    amount: Amount
    script: str
    in_lab: bool = False


class Plain(NamedTuple):
    """The script that a row is compared with. Rows with the same script and amount share its measurement."""

    label: str
    script: str


@dataclass(frozen=True)
class Row:
    name: str
    amount: Amount
    plain: Plain
    #: The timed script. Its output goes to the file `out`.
    script: str
    #: Runs afterwards in the same directory, and fails unless the result is right.
    check: str
    #: Runs before each timing. Its output is `$job`.
    prepare: str
    #: Rows with the same name here share a lab. The lab `tls` encrypts.
    lab: str
    #: Whether each run gets a new lab, whose store and caches are empty.
    is_cold: bool
    #: A program without which the row is skipped.
    needs: str


def rows(
    name: str, amount: Amount, plain: Plain, check: str, prepare: str = "", lab: str = "", cold: bool = False, needs: str = "", **ways: str
) -> list[Row]:
    """Returns one row for each interface in `ways`. `python` takes Python code in which Bash expands variables, and the others a script."""
    scripts = {way: python(code) if way == "python" else code for way, code in ways.items()}
    return [Row(f"{name}/{way}", amount, plain, script, check, prepare, lab, cold, needs) for way, script in scripts.items()]


def python(code: str) -> str:
    """Returns a script that runs `code`, which must have no double quotes, with the client `c`."""
    return f'python3 -c "import drigs, os, sys; c = drigs.Client()\n{code}"'
