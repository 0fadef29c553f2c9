"""A Python program written against release 36a32717. Frozen: do not edit."""

import asyncio
import os
import tempfile
import uuid
from pathlib import Path

import drigs

os.chdir(tempfile.mkdtemp(dir="."))
Path("train.sh").write_text("mkdir out; printenv PYTHON_KEY >out/key")
client = drigs.Client(timeout=60.0)

client.set_secret("PYTHON_KEY", "hunter2-secret")
assert "PYTHON_KEY" in client.secrets()
settings = {"files": client.upload("train.sh"), "artifacts": "out", "secrets": "PYTHON_KEY", "idempotency_key": str(uuid.uuid4())}
train = client.submit("sh train.sh", **settings)
assert client.submit("sh train.sh", **settings) == train
evaluate = client.submit(["cat", f"inputs/{train}/out/key"], files="train.sh", inputs=train, export="NONE")
assert client.wait(evaluate, check=True).status.is_finished
assert list(client.logs(evaluate)) == ["hunter2-secret"]
assert [(it.path, it.size_bytes) for it in client.artifacts(train) if it.type == "file"] == [("out/key", 15)]
assert asyncio.run(drigs.AsyncClient().read_artifact(train, "out/key")) == b"hunter2-secret\n"
client.download(train, "out", "results")
assert Path("results/out/key").read_text() == "hunter2-secret\n"
client.delete_secret("PYTHON_KEY")
assert "PYTHON_KEY" not in client.secrets()

sweep = client.map(["test", "{}", "=", "good"], ["good", "bad"], max_running=1, extra={"hold": True})
client.update(sweep, time_limit="2h", priority=4, max_running=2)
assert client.job(sweep).priority == 4
client.release(sweep)
client.wait(sweep)
client.requeue(sweep, status="failed")
assert client.wait(sweep).status == drigs.JobStatus.FAILED
assert [task["attempt"] for task in client.tasks(sweep)] == [1, 2]
assert sweep in [it.job_id for it in client.jobs(since="1h", page_size=50)]

assert "attempts" in client.metrics(train, series=True)
assert "points" in client.utilization(since="1h")
assert client.share() and client.usage(by="job")["rows"]
