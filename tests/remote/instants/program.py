"""A deterministic program that is no trainer, for any number of ranks. It knows nothing of DRIGS.

Usage: program.py SEED PAUSE

The ranks pass a token around. Its holder makes a burst of steps in its own directory, and sleeps for PAUSE seconds. So all changes have one
order. The sleep ends when another process reads the directory: the program takes little CPU time, but never rests while it is copied.

A step is one operation, and then a write of its number to the rank's counter. A resumed program repeats the operation that was not
counted, which leads only through states of the first time. The test at $CONTROL gets the files that each rank finds, and says when to end.
"""

import fcntl
import json
import mmap
import os
import random
import select
import signal
import socket
import sqlite3
import sys
from pathlib import Path

BURST = 6
# The operations of each kind of program. One that is listed twice is twice as frequent.
KINDS = {
    "outputs": ["output"],
    "database": ["insert", "insert", "output"],
    "memory map": ["store", "store", "replace"],
    "log": ["append", "append", "replace"],
    "renames": ["output"] * 8 + ["delete", "delete", "rename", "rename", "rename", "archive", "clear"],
}
KINDS["all"] = [it for operations in KINDS.values() for it in operations]


def kind_of(seed):
    return list(KINDS)[seed % len(KINDS)]


def read_files(top):
    """Returns the contents of each file below `top`, and None for each directory."""
    return {str(it.relative_to(top)): None if it.is_dir() else it.read_bytes().decode("latin-1") for it in Path(top).rglob("*")}


def counted_steps(files):
    return max((int(text or 0) for name, text in files.items() if name.endswith("/counter")), default=0)


class Writer:
    """Changes the directory of one rank. Its generators yield after each change that another process could see."""

    def __init__(self, top, seed, rank):
        self.dir, self.seed, self.files, self.database, self.table = Path(top, f"node-{rank}"), seed, {}, None, None

    def step(self, step):
        rng = random.Random(self.seed << 32 | step)
        yield from self._directory("")
        yield from getattr(self, rng.choice(KINDS[kind_of(self.seed)]))(step, rng.randrange(40))
        os.pwrite((yield from self._open("counter")), b"%9d" % step, 0)
        yield

    def close(self):
        for it in self.files.values():
            os.close(it)
        if self.database:
            self.database.close()

    def output(self, step, slot):
        yield from self._directory("out")
        yield from self._write(f"out/result-{slot}.json", step)

    def replace(self, step, _):
        if not (state := self.dir / "state.json").exists() or state.read_text() != str(step):
            yield from self._write("state.json.tmp", step)
            os.replace(self.dir / "state.json.tmp", state)
            yield

    def delete(self, _, slot):
        (self.dir / f"out/result-{slot}.json").unlink(missing_ok=True)
        yield

    def rename(self, _, slot):
        if (source := self.dir / f"out/result-{slot}.json").exists():
            yield from self._directory("done")
            source.replace(self.dir / "done" / source.name)
            yield

    def archive(self, *_):
        if (self.dir / "done").exists() and not (self.dir / "old").exists():
            (self.dir / "done").rename(self.dir / "old")
            yield

    def clear(self, *_):
        if (old := self.dir / "old").exists():
            for it in sorted(old.iterdir()):
                it.unlink()
                yield
            old.rmdir()
            yield

    def append(self, step, _):
        log, line = (yield from self._open("events.log", os.O_APPEND)), b"%9d\n" % step
        if os.pread(log, len(line), max(0, os.fstat(log).st_size - len(line))) != line:
            os.write(log, line)
            yield

    def store(self, step, slot):
        if self.table is None:
            file = yield from self._open("table.dat")
            os.ftruncate(file, 40 * 1024)
            yield
            self.table = memoryview(mmap.mmap(file, 0)).cast("Q")
            # Only the mapping is left to show that the file can change.
            os.close(self.files.pop("table.dat"))
        self.table[slot * 128 + step % 128] = step
        yield

    def insert(self, step, slot):
        if not self.database:
            self.database = sqlite3.connect(self.dir / "study.db", isolation_level=None, check_same_thread=False)
            journal = random.Random(self.seed).choice(["wal", "wal", "delete"])
            self.database.executescript(f"""pragma synchronous = off; pragma journal_mode = {journal}; pragma wal_autocheckpoint = 20;
                create table if not exists trials (slot integer primary key, step, padding)""")
        self.database.execute("replace into trials values (?, ?, ?)", (slot, step, str(step) * 200))
        yield

    def _directory(self, name):
        if not (self.dir / name).exists():
            (self.dir / name).mkdir()
            yield

    def _open(self, name, flags=0):
        if name not in self.files:
            self.files[name] = os.open(self.dir / name, os.O_RDWR | os.O_CREAT | flags, 0o666)
            yield
        return self.files[name]

    def _write(self, name, step):
        with (self.dir / name).open("wb", buffering=0) as file:
            yield
            file.write(b"%d" % step)
            yield


def send(connection, value):
    connection.sendall(json.dumps(value).encode() + b"\n")


def sleep_until_read(directory, seconds):
    # Unlike inotify, this has no limit for each user, which many jobs at once would reach.
    watch = os.open(directory, os.O_RDONLY)
    signal.sigtimedwait([signal.SIGIO], 0)
    fcntl.fcntl(watch, fcntl.F_NOTIFY, fcntl.DN_ACCESS)
    signal.sigtimedwait([signal.SIGIO], seconds)
    os.close(watch)


def main(seed, pause):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    host, port = os.environ["CONTROL"].split(":")
    control, server, files = socket.create_connection((host, int(port))), socket.create_server(("", 0)), read_files(".")
    send(control, [rank, server.getsockname()[1], files])
    following = socket.create_connection(tuple(json.loads(control.makefile("rb", buffering=0).readline())))
    following.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    tokens, writer, first = server.accept()[0].makefile(), Writer(".", seed, rank), counted_steps(files)
    # The token is the number of steps that were made, or null at the end. The rank before the one whose turn it is makes it.
    if (rank + 1) % world == first // BURST % world:
        send(following, first)
    while (done := json.loads(tokens.readline() or signal.pause())) is not None:
        if rank == 0 and select.select([control], [], [], 0)[0]:
            send(control, done)
            send(following, None)
            tokens.readline()
            return writer.close()
        last = (done // BURST + 1) * BURST
        for step in range(done + 1, last + 1):
            list(writer.step(step))
        sleep_until_read(writer.dir, pause)
        send(following, last)
    send(following, None)
    writer.close()


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
