"""The states that the directory of `program` passes through."""

import contextlib
import sqlite3
import tempfile
import threading
from pathlib import Path

from .program import BURST, Writer, counted_steps, read_files

# The steps must be repeated faster than the programs make them. Threads that take turns at each system call are too slow, and so is a disk.
ONE_AT_A_TIME, MEMORY = threading.Lock(), "/dev/shm"


class RunByHand(contextlib.ExitStack):
    """Makes the steps of all ranks in one directory, as far as the files that it is shown."""

    def __init__(self, seed, nodes):
        super().__init__()
        self.dir = self.enter_context(tempfile.TemporaryDirectory(dir=MEMORY))
        self.writers = [self.enter_context(contextlib.closing(Writer(self.dir, seed, it))) for it in range(nodes)]
        # The states of the directory while the counters said `counted`, in their order.
        self.counted, self.states = -1, []

    def check(self, what, files, last_step=None):
        """Fails unless the directory had these `files`, no earlier than those of the previous call. `last_step` allows only its end."""
        step, found = counted_steps(files), comparable(files)
        assert step >= self.counted, f"{what} went back to step {step} from step {self.counted}"
        assert last_step in (None, step), f"{what} is at step {step}, but the program ended at step {last_step}"
        if step > self.counted:
            with ONE_AT_A_TIME:
                for it in range(self.counted + 2, step + 1):
                    list(self._step(it))
            self.counted, self.states = step, [self._state(), *(self._state() for _ in self._step(step + 1))][:-1]
        states = self.states if last_step is None else self.states[:1]
        wrong = min((differences(found, it) for it in states), key=len)
        assert not wrong, f"{what}, at step {step}, is no state of the run by hand. The nearest differs in:{''.join(wrong[:10])}"

    def _step(self, step):
        return self.writers[(step - 1) // BURST % len(self.writers)].step(step)

    def _state(self):
        return comparable(read_files(self.dir))


def comparable(files):
    """Returns the program's files. A database and its journals are replaced by its rows, because their bytes have random numbers."""
    found = {name: text for name, text in files.items() if name != "program.py" and not name.startswith(".drigs-")}
    for database in {name.partition(".db")[0] + ".db" for name in found if ".db" in name}:
        with tempfile.TemporaryDirectory() as copy:
            for name in [it for it in found if it.startswith(database)]:
                Path(copy, Path(name).name).write_bytes(found.pop(name).encode("latin-1"))
            found |= {f"{database}, row {slot}": step for slot, step in rows(Path(copy, Path(database).name))}
    return found


def rows(path):
    try:
        with contextlib.closing(sqlite3.connect(path)) as database:
            if (verdict := database.execute("pragma integrity_check").fetchall()) != [("ok",)]:
                return [("any", verdict)]
            has_table = database.execute("select 1 from sqlite_master").fetchall()
            return database.execute("select slot, step from trials").fetchall() if has_table else []
    except sqlite3.DatabaseError as error:
        return [("any", str(error))]


def differences(found, expected):
    def show(files, name):
        return "missing" if name not in files else "a directory" if files[name] is None else repr(files[name])[-40:]

    names = sorted(it for it in {*found, *expected} if found.get(it, ...) != expected.get(it, ...))
    return [f"\n  {it}: {show(found, it)}; by hand: {show(expected, it)}" for it in names]
