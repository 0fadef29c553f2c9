"""A deterministic training program for any number of ranks, which knows nothing of DRIGS.

Usage: program.py DIRECTORY STYLE STEPS     STYLE is a `generate.Style` in JSON. The file `config` changes each step's result.

It saves after each step, and resumes from what it finds in DIRECTORY. Like most real programs, it trusts that the shards are of one
save. It reads other ranks' files only when it starts. The test at $CONTROL decides when it goes on, and how it fails.
"""

import json
import os
import re
import select
import shutil
import signal
import socket
import sys
import time
import zlib

DIRECTORY, STYLE, STEPS = os.path.expandvars(sys.argv[1]), json.loads(sys.argv[2]), int(sys.argv[3])
RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
# The number of weights. Each has one owner, and its values do not depend on the number of ranks.
WEIGHTS = 6
CONFIG = open("config").read()


class Link:
    """A TCP connection that carries lines of JSON."""

    def __init__(self, connection):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connection, self.lines = connection, connection.makefile("rb", buffering=0)

    def send(self, value):
        self.connection.sendall(json.dumps(value).encode() + b"\n")

    def receive(self):
        return json.loads(self.lines.readline() or sys.exit("connection closed by peer"))


class Group:
    """All ranks, connected through rank 0."""

    def __init__(self):
        host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        if RANK == 0:
            server = socket.create_server((host, port))
            self.links = [Link(server.accept()[0]) for _ in range(WORLD - 1)]
            return
        for _ in range(3000):
            try:
                self.links = [Link(socket.create_connection((host, port)))]
                return
            except ConnectionRefusedError:
                time.sleep(0.1)
        sys.exit("rank 0 does not listen")

    def gather(self, values):
        """Returns the union of all ranks' dictionaries, once all ranks have called it."""
        if RANK:
            self.links[0].send(values)
            return self.links[0].receive()
        for link in self.links:
            values = values | link.receive()
        for link in self.links:
            link.send(values)
        return values

    def barrier(self):
        self.gather({})


class Control:
    """The connection to the test."""

    def __init__(self):
        host, port = os.environ["CONTROL"].split(":")
        self.link = Link(socket.create_connection((host, int(port))))
        self.link.send([RANK, WORLD])

    def report(self, *event):
        self.link.send(event)

    def pause(self, *event, meanwhile, interval):
        """Reports an event, and returns the test's order unless that ends the process. Calls `meanwhile` every `interval` seconds."""
        self.report(*event)
        while not select.select([self.link.connection], [], [], interval)[0]:
            meanwhile()
        order = self.link.receive()
        if order == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if order in ("fail", "exit"):
            sys.exit(order == "fail")
        return order


def directory_of(step):
    return {"directories": f"step-{step}", "files": ".", "one path": "last" if step >= 0 else "previous"}[STYLE["layout"]]


def name_of(step, name):
    return f"step-{step}-{name}" if STYLE["layout"] == "files" else name


def path_of(step, name):
    return os.path.join(directory_of(step), name_of(step, name))


def saved_steps():
    return sorted({int(found[1]) for name in os.listdir() if (found := re.match(r"step-(\d+)", name))})


def has_files(directory):
    return os.path.isdir(directory) and bool(os.listdir(directory))


def read(path):
    with open(path) as file:
        return json.load(file)


def load():
    """Returns the step and all weights of the newest checkpoint."""
    if STYLE["marker"] == "latest":
        steps = [int(open("latest").read().removeprefix("step-"))] if os.path.exists("latest") else []
    else:
        steps = [it for it in (-1, 0) if has_files(directory_of(it))] if STYLE["layout"] == "one path" else saved_steps()
    if STYLE["marker"] == "index":
        steps = [it for it in steps if os.path.exists(path_of(it, "index.json"))]
    if not steps:
        return 0, {str(it): it for it in range(WEIGHTS)}
    first, weights = read(path_of(steps[-1], "rank-0.bin")), {}
    for rank in range(first["shards"]):
        weights |= read(path_of(steps[-1], f"rank-{rank}.bin"))["weights"]
    return first["step"], weights


def write(path, text, is_cut_short=False):
    target = os.path.join(os.path.dirname(path), f"tmp-{os.path.basename(path)}") if STYLE["staging"] == "file" else path
    with open(target, "wb", buffering=0) as file:
        if is_cut_short:
            file.write(text[: len(text) // 2].encode())
            control.pause("writing", meanwhile=lambda: file.write(b" "), interval=0.2)
        file.write(text.encode())
    if target != path:
        os.replace(target, path)


def back_up():
    if RANK == 0 and has_files("last"):
        shutil.rmtree("previous", ignore_errors=True)
        os.rename("last", "previous")
    group.barrier()


def save(step, weights, is_cut_short):
    final = directory_of(step)
    directory = {"directory": f"tmp-{final}", "reused directory": "tmp"}.get(STYLE["staging"], final)
    if STYLE["is_sharded"] or RANK == 0:
        os.makedirs(directory, exist_ok=True)
        shards = WORLD if STYLE["is_sharded"] else 1
        shard = {"step": step, "shards": shards, "weights": {k: v for k, v in sorted(weights.items()) if int(k) % shards == RANK}}
        write(os.path.join(directory, name_of(step, f"rank-{RANK}.bin")), json.dumps(shard).ljust(300), is_cut_short)
    control.report("written")
    group.barrier()
    if RANK == 0:
        if STYLE["marker"] == "index":
            write(os.path.join(directory, name_of(step, "index.json")), json.dumps({"step": step}))
        if directory != final:
            shutil.rmtree(final, ignore_errors=True)
            os.rename(directory, final)
        if STYLE["marker"] == "latest":
            write("latest", f"step-{step}")
    group.barrier()
    if STYLE["keep"]:
        for old in (it for it in saved_steps() if it <= step - STYLE["keep"]):
            delete(old)
    group.barrier()


def delete(step):
    if STYLE["deleter"] == "rank 0":
        if RANK == 0:
            shutil.rmtree(directory_of(step))
        return
    for name in ["index.json"] * (RANK == 0) + [f"rank-{RANK}.bin"]:
        if os.path.exists(path_of(step, name)):
            os.remove(path_of(step, name))
    try:
        os.rmdir(f"step-{step}")
    except OSError:
        pass


def train():
    step, weights = load()
    log = open({"none": os.devnull, "one name": "train.log"}.get(STYLE["log"], f"rank-{RANK}.log"), "a", buffering=1)
    idle = {"meanwhile": lambda: print("waiting", file=log), "interval": 1 if STYLE["log"] == "busy" else None}
    while step < STEPS:
        order = control.pause("at", step, weights, **idle)
        if order == "save at SIGTERM":
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            control.report("trapped")
            signal.sigwait([signal.SIGTERM])
            continue
        step, total = step + 1, sum(weights.values())
        own = {k: zlib.crc32(f"{step} {v} {total} {CONFIG}".encode()) for k, v in weights.items() if int(k) % WORLD == RANK}
        weights = group.gather(own)
        print(f"step {step}", file=log)
        if STYLE["staging"] == "backup":
            back_up()
        save(step, weights, is_cut_short=control.pause("computed", **idle) == "begin to write")
    control.pause("at", step, weights, **idle)


control, group = Control(), Group()
os.makedirs(DIRECTORY, exist_ok=True)
os.chdir(DIRECTORY)
train()
