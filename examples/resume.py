"""Counts steps, and goes on where it was when it is ended and run again.

    drigs submit --retry 3 --checkpoint-dir /shared/count --checkpoint-signal USR1@1m -- python3 resume.py 1000
"""

import os
import signal
import sys
import time

goal = int(sys.argv[1])
directory = os.environ["DRIGS_CHECKPOINT_DIR"]
os.makedirs(directory, exist_ok=True)

# The newest checkpoint is in DRIGS_RESTORE_CHECKPOINT; all that there is to know of these is their step.
step = int(os.environ.get("DRIGS_RESTORE_STEP", 0))
print(f"begins with step {step}", flush=True)

is_asked = False


def ask(*_):
    global is_asked
    is_asked = True


signal.signal(signal.SIGUSR1, ask)

while step < goal:
    time.sleep(0.05)
    step += 1
    is_last = is_asked
    if is_last or step % 100 == 0:
        # Under its own name only once it is whole.
        path = f"{directory}/step-{step}"
        with open(path + ".tmp", "w") as file:
            file.write(str(step))
        os.replace(path + ".tmp", path)
        print(f"saved step {step}", flush=True)
    if is_last:
        # Any code but 0 says that there is more to do.
        sys.exit(75)
print("done", flush=True)
