"""A Python program written against release 9044bca7. Frozen: do not edit."""

import os
import tempfile
import uuid
from datetime import datetime, timedelta
from pathlib import Path

import drigs

os.chdir(tempfile.mkdtemp(dir="."))
Path("train.sh").write_text(r"""step=$((${DRIGS_RESTORE_STEP:-0} + 1))
echo "{\"step\": $step, \"loss\": 0.$step}" >>"$DRIGS_RESULTS_FILE"
echo $step | tee -a model >"$DRIGS_CHECKPOINT_DIR/step-$step.txt"
printf 'before\n\nafter\n'
""")
client, name = drigs.Client(timeout=60.0), f"python-{uuid.uuid4().hex}"

settings = {"artifacts": ["model"], "time_limit": timedelta(hours=1), "extra": {"checkpoint": {"sync": True}}}
first = client.submit("sh train.sh", name=name, files="train.sh", **settings)
assert client.wait(name, check=True).job_id == first
assert list(client.logs(name)) == ["before", "", "after"]
assert list(client.logs(name, all_ranks=True, timestamps=True))[-1].endswith(" after")
assert [job.job_id for job in client.jobs(search=f"{name} train.sh")] == [first]

client.grant(name, "*")
assert list(client.job(name).readers) == ["*"]
client.revoke(name, "*")
assert not client.job(name).readers

second = client.rerun(name, resume=True)
client.wait(second, check=True)
assert client.results(second)[0].numbers["loss"] == 0.2
(loss,) = client.curves(second, key="loss")[0].curves
assert (loss.axis, list(loss.steps), list(loss.values)) == ("step", [1, 2], [0.1, 0.2]), loss

client.create_dataset(name, from_job=second)
client.download_dataset(name, "copy")
assert Path("copy/model").read_text() == "1\n2\n"

client.submit("true", name=f"{name}-later", begin=datetime.now() + timedelta(days=1))
client.update(f"{name}-later", time_limit=timedelta(minutes=5))
client.cancel(f"{name}-later")
