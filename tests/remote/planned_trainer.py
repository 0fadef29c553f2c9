"""A job's program that logs the rows of `plan.json`: `planned_trainer.py TASK`.

It fails after the first part, and writes the second when it is resumed.
"""

import json
import os
import sys
from pathlib import Path

from event_writer import record

plan = json.loads(Path("plan.json").read_text())
kind, axis = plan["format"], plan["axis"]
is_resumed = Path("checkpoint").exists()
opened = set()
for fold, step, value in plan["tasks"][sys.argv[1]][is_resumed]:
    if kind == "printed":
        print(f"{axis} {step:03}\nloss: {value} (so far)")
        continue
    name = f"events.out.tfevents.1.{os.uname().nodename}.{os.getpid()}.0" if kind == "events" else "log"
    path = Path(os.environ["DRIGS_RESULTS_FILE"]) if kind == "results file" else Path("out", fold, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb" if plan["rewrites"] and path not in opened else "ab") as file:
        if kind == "events":
            file.write(record("loss", step, value))
        elif kind == "csv":
            file.write(f"{'' if file.tell() else f'{axis},loss{chr(10)}'}{step},{value}\n".encode())
        else:
            file.write(f"{json.dumps({axis: step, 'loss': value})}\n".encode())
    opened.add(path)
Path("checkpoint").touch()
sys.exit(not is_resumed)
