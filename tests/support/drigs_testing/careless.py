"""Shell scripts of jobs that use up a resource. Run them only on a `SmallMachine`."""

from shlex import quote


def python(code):
    return f"python3 -c {quote(code)}"


def keep_filling(path, seconds=60):
    """Ignores the errors, as a training loop that logs them does."""
    return f"timeout {seconds} sh -c 'while :; do cat /dev/zero; sleep 0.1; done' >>{path} 2>/dev/null"


def fill_unnamed(directory):
    return f"file=$(mktemp -p {directory}); exec 3>$file; rm $file; {keep_filling('/dev/fd/3')}"


TMP = "cd $(mktemp -d); "
FILES = python("""
import itertools, time
for n in itertools.count():
    try: open(str(n), "x")
    except OSError: time.sleep(5); raise
""")
DEEP = python("""
import os
for _ in range(8000): os.mkdir("run"); os.chdir("run")
""")
ODD = r"mkdir -p a/b; mkfifo a/pipe; ln -s / a/root; ln -s loop loop; touch $(printf '\377'); truncate -s 1T sparse; chmod 0 a/b a ."
THREADS = python("""
import threading, time
try:
    for _ in range(5000): threading.Thread(target=time.sleep, args=(60,), daemon=True).start()
finally: time.sleep(3)
""")
FORKS = python("""
import os, time
end = time.time() + 4
while time.time() < end:
    try: os.posix_spawn("/bin/sleep", ["sleep", "60"], {})
    except OSError: time.sleep(0.01)
""")
HOLD_MEMORY = python("import sys, time; x = b'1' * (int(sys.argv[1]) << 20); print('loaded', flush=True); time.sleep(int(sys.argv[2]))")
# Each process is smaller than a careful job.
LOADERS = f"for n in $(seq 24); do {HOLD_MEMORY} 90 4 & done; wait"
# It takes most of the disk at once, and the rest more slowly than a careful job writes one checkpoint.
HOARD = (
    "fallocate -l $(($(df --output=avail -m . | tail -n 1) - 100))M cache; "
    "for n in $(seq 150); do head -c 1M /dev/zero >>cache; sleep 0.2; done"
)

# DRIGS can free all that these leave behind, if their working directory is the attempt's.
JOBS = {
    "fill-directory": keep_filling("checkpoint"),
    "fill-artifacts": keep_filling("out/model").replace("zero", "urandom"),
    "fill-directory-and-exit": "cat /dev/zero >checkpoint",
    "preallocate": "n=0; for size in 100M 10M 1M 4K; do while fallocate -l $size $((n += 1)); do :; done; done; sleep 5",
    "hoard": HOARD,
    "fill-home": fill_unnamed("~"),
    "fill-tmpdir": TMP + keep_filling("cache"),
    "fill-tmp": fill_unnamed("/tmp"),
    "fill-shm": "cat /dev/zero >/dev/shm/cache; sleep 2",
    "inodes": FILES,
    "tmpdir-inodes": TMP + FILES,
    "deep-tree": f"{DEEP}; {TMP}{DEEP}",
    "odd-tree": f"({TMP}{ODD}); {ODD}",
    "memory": f"{HOLD_MEMORY} 3000 1",
    "loaders": LOADERS,
    "slow-loaders": f"for n in $(seq 18); do {HOLD_MEMORY} 90 12 & sleep 0.5; done; wait",
    "threads": THREADS,
    "forks": FORKS,
    "cpu": "for n in $(seq 80); do timeout 4 sh -c 'while :; do :; done' & done; wait",
    "output": "timeout 3 yes 'loss is nan'",
}
