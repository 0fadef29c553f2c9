"""A Python program written against release 2d8b398e. Frozen: do not edit."""

import os
import tempfile
from pathlib import Path

import drigs

os.chdir(tempfile.mkdtemp(dir="."))
Path("train.sh").write_text("""echo '{"loss": NaN, "eval": {"f1": 0.75}}' >"$DRIGS_RESULTS_FILE"\n""")
client = drigs.Client(timeout=60.0)

train = client.submit("sh train.sh", files="train.sh")
client.wait(train, check=True)
(task,) = client.results(train)
assert task.results == {"loss": "NaN", "eval.f1": "0.75"} and task.results_error is None, task

# These jobs stay held, because a worker may lack uv. Each option implies a project.
held = [client.submit("sh train.sh", with_packages="numpy<2", extra={"hold": True})]
Path("pyproject.toml").write_text('[project]\nname = "python"\nversion = "1"\noptional-dependencies = {plots = []}\n')
held.append(client.submit("sh train.sh", python="3.10", extras=["plots"], with_packages=["six", "tqdm"], extra={"hold": True}))
for job in held:
    client.cancel(job)

try:
    client.submit("true", python=3.10)
except TypeError:
    pass
else:
    raise AssertionError("a number was accepted as a Python version")
