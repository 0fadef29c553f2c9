"""Each rank with a handler gets the checkpoint signal once, and its helpers get none."""

from cluster import ClusterTest

PROGRAM = """import multiprocessing, os, signal, subprocess, sys, time
name, ranks = os.environ.get("NAME", "first"), []
def handle(*_):
    os.write(1, f"asked {name}\\n".encode())
    for it in ranks if sys.argv[1] == "forward" else []:
        it.send_signal(signal.SIGUSR1)
def load(started):
    global name
    name = "loader"
    started.set()
    time.sleep(600)
signal.signal(signal.SIGUSR1, handle)
if __name__ == "__main__":
    if name == "first":
        for script, child in (__file__, "second"), ("helper.py", "helper"):
            started = subprocess.Popen([sys.executable, script, *sys.argv[1:]], env={**os.environ, "NAME": child}, stderr=subprocess.PIPE)
            started.stderr.readline()
            ranks += [started] * (child == "second")
    for context in map(multiprocessing.get_context, ["fork", "spawn"]):
        started = context.Event()
        context.Process(target=load, args=[started], daemon=True).start()
        started.wait()
    print("ready", file=sys.stderr, flush=True)
    time.sleep(600)
"""


class CheckpointSignal(ClusterTest):
    options = {"controllers": 1, "run_as": "daemon"}

    def test_ranks_that_the_first_has_started_get_it_once(self):
        """https://github.com/Lightning-AI/pytorch-lightning/issues/20806: a rank that alone reacts to a signal blocks the others."""
        cluster = self.cluster
        for name in "train.py", "helper.py":
            (cluster.cwd / name).write_text(PROGRAM)
        flags = ["--files", ".", "--checkpoint-sync", "--time", "1h", "--checkpoint-signal", "USR1@30m"]
        for style in "keep", "forward":
            job = cluster.submit(*flags, "--", "sh", "-c", f"python3 -u train.py {style}; :")
            cluster.wait_for_output(job, "ready")
            cluster.drigs("update", job, "--time", "1801s")
            for name in "first", "second":
                cluster.wait_for_output(job, f"asked {name}")
            cluster.drigs("cancel", job)
            cluster.wait_for_state(job, "CANCELLED")
            asked = [it for it in cluster.drigs("logs", job).stdout.splitlines() if it.startswith("asked")]
            self.assertCountEqual(asked, ["asked first", "asked second"], style)
