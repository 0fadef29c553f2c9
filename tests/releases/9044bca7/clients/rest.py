"""An HTTP client written against release 9044bca7. Frozen: do not edit."""

import io
import json
import os
import tarfile
import urllib.error
import urllib.request
import uuid
from typing import Any


def call(method: str, path: str, body: Any = None, status: int = 200) -> Any:
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": "Bearer " + os.environ["DRIGS_TOKEN"], "Content-Type": "application/json"}
    request = urllib.request.Request(f"{os.environ['DRIGS_URL']}/v1/{path}", data, headers, method=method)
    try:
        response = urllib.request.urlopen(request, timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    content = response.read()
    assert response.status == status, (method, path, response.status, content)
    return json.loads(content) if "json" in response.headers.get("Content-Type", "") else content


def submit(entrypoint: str, **settings: Any) -> str:
    return call("POST", "jobs", {"execution": {"entrypoint": entrypoint}, **settings}, 201)["job_id"]


def wait(job: str) -> str:
    while (status := call("GET", f"jobs/{job}/wait?timeout=30")["status"]) not in ("COMPLETED", "FAILED", "CANCELLED"):
        pass
    return status


TRAIN = r"""step=$((${DRIGS_RESTORE_STEP:-0} + 1))
echo "{\"step\": $step, \"loss\": 0.$step}" >>"$DRIGS_RESULTS_FILE"
echo $step | tee -a model >"$DRIGS_CHECKPOINT_DIR/step-$step.txt"
"""
name = f"rest-{uuid.uuid4().hex}"
first = submit(TRAIN, name=name, artifacts=["model", "absent"], optional_artifacts=True, checkpoint={"sync": True})
assert wait(name) == "COMPLETED"
(found,) = call("GET", f"jobs?search={name}")
assert found["job_id"] == first and "step" in found["command"], found

call("PUT", f"jobs/{name}/readers/*", status=204)
assert call("GET", f"jobs/{name}")["readers"] == ["*"]
call("DELETE", f"jobs/{name}/readers/*", status=204)

second = call("POST", f"jobs/{first}/rerun?resume=true", {}, 201)["job_id"]
assert wait(second) == "COMPLETED"
assert call("GET", f"jobs/{second}/tasks")[0]["numbers"] == {"step": 2, "loss": 0.2}
(task,) = call("GET", f"jobs/{second}/curves?key=loss&tasks=0")
assert [(it["name"], it["axis"], it["steps"], it["values"]) for it in task["curves"]] == [("loss", "step", [1, 2], [0.1, 0.2])], task
call("POST", f"jobs/{name}/requeue", status=409)

call("POST", "datasets", {"name": name, "from_job": second}, 201)
with tarfile.open(fileobj=io.BytesIO(call("GET", f"datasets/{name}/download"))) as archive:
    assert archive.extractfile("model").read() == b"1\n2\n"
