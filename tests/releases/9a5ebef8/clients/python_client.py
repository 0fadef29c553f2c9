"""A Python program written against release 9a5ebef8. Frozen: do not edit."""

import asyncio
import os
import tempfile
import uuid
from pathlib import Path

import drigs

os.chdir(tempfile.mkdtemp(dir="."))
Path("labels").mkdir()
Path("labels/train.txt").write_text("cat\n")
Path("train.sh").write_text('cat data/train.txt prepared >model; echo "{\\"loss\\": $1}" >"$DRIGS_RESULTS_FILE"')
client = drigs.Client(timeout=60.0)

labels = client.create_dataset("python-labels", "labels", shared=True)
assert isinstance(labels, drigs.Dataset) and labels.shared and labels in client.datasets()
settings = {"files": "train.sh", "artifacts": "model", "datasets": f"python-labels@{labels.version}=data", "setup": "echo setup >prepared"}
sweep = client.submit(["sh", "train.sh", "{rate}"], sweep={"rate": [0.3, 0.1]}, **settings)
client.wait(sweep, check=True)
results = client.results(sweep)
assert [(it.parameters, it.results) for it in results] == [({"rate": it}, {"loss": it}) for it in ("0.3", "0.1")]
assert isinstance(results[0], drigs.TaskResult) and results[0].results_error is None
assert asyncio.run(drigs.AsyncClient().results(sweep)) == results
assert client.read_artifact(results[0].task_id, "model") == b"cat\nsetup\n"

again = client.rerun(results[0].task_id, ["sh", "train.sh", "0.2"], name="again")
assert client.wait(again, check=True).name == "again"
assert client.results(again)[0].results == {"loss": "0.2"}
client.delete_dataset("python-labels")
assert "python-labels" not in [it.name for it in client.datasets()]

key = str(uuid.uuid4())
batch = client.submit_many(["echo one", "echo two"], extra={"hold": True}, idempotency_key=key)
assert len(set(batch)) == 2
assert client.submit_many(["echo one", "echo two"], extra={"hold": True}, idempotency_key=key) == batch
try:
    client.submit("true", gpus=1, min_cuda="99.0", strict=True)
except drigs.ApiError as error:
    assert error.reason == "INFEASIBLE", error
else:
    raise AssertionError("a job that could never start was accepted")

# This job stays held, because a worker may lack uv.
Path("requirements.txt").touch()
for job in (*batch, client.submit("sh train.sh", project=True, extra={"hold": True})):
    client.cancel(job)
