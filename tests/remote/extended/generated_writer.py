"""Saves in the ways that its JSON argument names, after it has checked and reported what was restored.

A file begins with its version and size, which determine the rest. `verify` thus tells a whole version from any other contents.
"""

import itertools
import json
import os
import random
import shutil
import sys
import time
from pathlib import Path

STYLES = ("rename", "in place", "rotation", "preserved time")


def contents(name, version, size):
    return b"%9d%9d" % (version, size) + random.Random(f"{name} {version}").randbytes(size)


def verify(directory):
    """Returns the version of each file. That of a file that stays open is its number of lines."""
    versions = {}
    for path in directory.rglob("*"):
        name = str(path.relative_to(directory))
        # A kill can leave half of a temporary file, as it does by hand.
        if path.is_file() and not name.startswith(".drigs-") and path.suffix != ".tmp":
            data = path.read_bytes()
            if path.suffix in (".log", ".h5", ".db"):
                versions[name] = data.count(b"\n")
                assert data == b"line\n" * versions[name], f"{name} is no prefix"
            else:
                versions[name] = int(data[:9])
                assert data == contents(path.name, versions[name], int(data[9:18])), f"{name} is torn"
    return versions


def write(path, version, size):
    data = contents(path.name.removesuffix(".tmp"), version, size)
    with path.open("wb", buffering=0) as file:
        file.write(data[: size // 2])
        time.sleep(0.05)
        file.write(data[size // 2 :])


def save(top, style, name, version, size):
    if style == "rotation":
        (top / f"step-{version}").mkdir(exist_ok=True)
        for part in "optimizer.pt", name:
            write(top / f"step-{version}" / part, version, size)
        for old in set(top.glob("step-*")) - {top / f"step-{version}"}:
            shutil.rmtree(old)
    elif style == "rename":
        write(top / f"{name}.tmp", version, size)
        (top / f"{name}.tmp").rename(top / name)
    else:
        write(top / name, version, size)
        if style == "preserved time":
            os.utime(top / name, (1e9, 1e9))


def main(case):
    top, out, attempt = Path(os.environ["DRIGS_CHECKPOINT_DIR"]), Path("out"), int(os.environ["DRIGS_ATTEMPT"])
    print("restored", json.dumps([verify(top), verify(out)]), "pid", os.getpid(), flush=True)
    below = top / case["below"]
    below.mkdir(exist_ok=True)
    out.mkdir(exist_ok=True)
    kept, log = os.open(below / case["open"], os.O_WRONLY | os.O_CREAT, 0o666), (below / "train.log").open("ab", buffering=0)
    for version in itertools.count(attempt * 10_000):
        # The file that is open without O_APPEND has the lines of the log, or one more.
        os.pwrite(kept, b"line\n", log.tell())
        log.write(b"line\n")
        save(out, case["artifact"], "best.pt", version, 1000)
        save(below, case["style"], case["name"], version, case["size"])
        if attempt == case["attempts"]:
            return print("left", json.dumps([verify(top), verify(out)]))
        time.sleep(case["pause"])


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
