"""Usage: stopped_program.py train HELPER | launch STYLE COMMAND... | spawn COMMAND...

The trainer prints `saved` and the number of its signals, if its helper has survived a save that outlasts the launchers' deadline.
"""

import contextlib
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

PR_SET_PDEATHSIG, PR_SET_NAME = 1, 15
DEADLINE = 1


def load(ready):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    ready.send(None)
    time.sleep(600)


def train(helper):
    signals = []
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    ctypes.CDLL(None).prctl(PR_SET_NAME, b"\xff) odd")
    if helper in multiprocessing.get_all_start_methods():
        reader, writer = multiprocessing.Pipe()
        child = multiprocessing.get_context(helper).Process(target=load, args=(writer,), daemon=True)
        child.start()
        reader.recv()
    else:
        trap = {"plain": "", "service": "trap exit TERM;", "rank": "trap 'echo; read _; exit' TERM;"}[helper]
        child = subprocess.Popen(["bash", "-c", f"{trap} echo; sleep 600 & wait"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        child.stdout.readline()
    print("ready", flush=True)
    while not signals:
        time.sleep(0.1)
    if helper == "rank":
        child.terminate()
        child.stdout.readline()
    time.sleep(2 * DEADLINE)
    print("." * 200_000, file=sys.stderr, flush=True)
    time.sleep(DEADLINE)
    assert child.poll() is None if isinstance(child, subprocess.Popen) else child.is_alive()
    print("saved", len(signals), flush=True)


def tree(pid):
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(it for child in children for it in tree(int(child)))]


def launch(style, *command):
    def send(number):
        with contextlib.suppress(OSError):
            if style == "pidfd":
                signal.pidfd_send_signal(os.pidfd_open(child.pid), number)
            for pid in {"group": [-child.pid], "tree": tree(child.pid), "late": [child.pid]}.get(style, []):
                os.kill(pid, number)

    def stop(*_):
        time.sleep(style == "late")
        send(signal.SIGTERM)
        threading.Timer(DEADLINE, send, [signal.SIGKILL]).start()

    signal.signal(signal.SIGTERM, stop)
    child = subprocess.Popen(command, start_new_session=True, stderr=subprocess.PIPE if style == "tree" else None)
    _, errors = child.communicate()
    sys.stderr.buffer.write(errors or b"")


def spawn(*command):
    subprocess.run(command, preexec_fn=lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGINT), check=False)


if __name__ == "__main__":
    {"train": train, "launch": launch, "spawn": spawn}[sys.argv[1]](*sys.argv[2:])
