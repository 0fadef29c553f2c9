"""An HTTP client written against release 2d8b398e. Frozen: do not edit."""

import io
import json
import os
import tarfile
import urllib.error
import urllib.request
from datetime import datetime
from typing import Any


def call(method: str, path: str, body: Any = None, status: int = 200) -> Any:
    is_archive = isinstance(body, bytes)
    data = body if body is None or is_archive else json.dumps(body).encode()
    content_type = "application/x-tar" if is_archive else "application/json"
    headers = {"Authorization": "Bearer " + os.environ["DRIGS_TOKEN"], "Content-Type": content_type}
    request = urllib.request.Request(f"{os.environ['DRIGS_URL']}/v1/{path}", data, headers, method=method)
    try:
        response = urllib.request.urlopen(request, timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    content = response.read()
    assert response.status == status, (method, path, response.status, content)
    return json.loads(content) if content else None


def submit(entrypoint: str, **settings: Any) -> str:
    return call("POST", "jobs", {"execution": {"entrypoint": entrypoint}, **settings}, 201)["job_id"]


def wait(job: str) -> str:
    while (status := call("GET", f"jobs/{job}/wait?timeout=30")["status"]) not in ("COMPLETED", "FAILED", "CANCELLED"):
        pass
    return status


def upload(files: dict[str, bytes]) -> str:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return call("POST", "files", archive.getvalue(), 201)["handle"]


for problem in call("GET", "status")["problems"]:
    assert problem.keys() >= {"kind", "machine", "cause", "remedy"}, problem

project = b'[project]\nname = "rest"\nversion = "1"\noptional-dependencies = {plots = []}\n'
code = upload({"pyproject.toml": project, "metrics.json": b'{"loss": Infinity, "eval": {"f1": 0.75}}'})
train = submit('cp metrics.json "$DRIGS_RESULTS_FILE"', files_handle=code, files_left_out=["data"], artifacts=["metrics.json"])
assert wait(train) == "COMPLETED"
assert call("GET", f"jobs/{train}/tasks")[0]["results"] == {"loss": "Infinity", "eval.f1": "0.75"}
datetime.strptime(call("GET", f"jobs/{train}/artifacts")["stored_at"][:19], "%Y-%m-%dT%H:%M:%S")

# This job stays held, because a worker may lack uv.
tags = [{"name": "v1.0", "distance": 2, "annotated": True}]
history = {"commits": 3, "time": 1_700_000_000, "abbrev": 7, "branch": "main", "modified": False, "tags": tags}
options = {"python": "3.10", "extras": ["plots"], "with": ["numpy<2"], "git_commit": "a" * 40, "git_history": json.dumps(history)}
held = submit("true", files_handle=code, hold=True, **options)
call("POST", f"jobs/{held}/cancel")
