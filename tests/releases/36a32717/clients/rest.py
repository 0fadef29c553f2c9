"""An HTTP client written against release 36a32717. Frozen: do not edit."""

import io
import json
import os
import tarfile
import time
import urllib.error
import urllib.request
import uuid
from typing import Any

AUTHORIZATION = {"Authorization": "Bearer " + os.environ["DRIGS_TOKEN"]}


def call(method: str, path: str, body: Any = None, status: int = 200) -> Any:
    is_archive = isinstance(body, bytes)
    data = body if is_archive or body is None else json.dumps(body).encode()
    headers = AUTHORIZATION | {"Content-Type": "application/x-tar" if is_archive else "application/json"}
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


def upload(name: str, content: bytes) -> str:
    archive, entry = io.BytesIO(), tarfile.TarInfo(name)
    entry.size = len(content)
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(content))
    return call("POST", "files", archive.getvalue(), 201)["handle"]


files = upload("note", b"uploaded\n")
service = "web-" + uuid.uuid4().hex[:8]
server = submit("python3 -m http.server --bind 127.0.0.1 $DRIGS_SERVICE_PORT", files_handle=files, service=service, retry=3)

call("PUT", "secrets/REST_KEY", {"value": "hunter2-secret"}, 204)
assert "REST_KEY" in [it["name"] for it in call("GET", "secrets")["secrets"]]
job = submit("mkdir out && printenv REST_KEY | cat note - >out/report", files_handle=files, artifacts=["out"], secrets=["REST_KEY"])
assert wait(job) == "COMPLETED"
assert [it["path"] for it in call("GET", f"jobs/{job}/artifacts?path=out")["artifacts"]] == ["out", "out/report"]
assert call("GET", f"jobs/{job}/artifacts/download?path=out/report") == b"uploaded\nhunter2-secret\n"
assert "out/report" in tarfile.open(fileobj=io.BytesIO(call("GET", f"jobs/{job}/artifacts/download?format=tar"))).getnames()
call("GET", f"jobs/{job}/artifacts/download?path=missing", status=404)
call("DELETE", "secrets/REST_KEY", status=204)

call("PUT", "queues/http", {})
sweep = submit("test {word} = good", sweep={"word": ["good", "bad"]}, hold=True)
call("PATCH", f"jobs/{sweep}", {"time_limit": "2h", "queue": "http", "max_running": 1, "depends_on": f"afterok:{job}"})
assert call("GET", f"jobs/{sweep}")["queue"] == "http"
call("POST", f"jobs/{sweep}/release")
assert wait(sweep) == "FAILED"
assert [task["status"] for task in call("GET", f"jobs/{sweep}/tasks")] == ["COMPLETED", "FAILED"]
call("DELETE", "queues/http", status=204)

# No job asks for notifications, so nothing is sent to this address.
call("PUT", "destinations/chat", {"url": "https://chat.invalid/hook", "users": ["ada"]}, 204)
assert "chat" in json.dumps(call("GET", "destinations"))
call("DELETE", "destinations/chat", status=204)
for listing in (f"jobs/{job}/metrics?series=true", "jobs?since=1h", "share", "usage?by=job", "utilization?since=1h"):
    assert call("GET", listing), listing

while not (found := next(it for it in call("GET", "services") if it["name"] == service))["ready"]:
    time.sleep(0.1)
request = urllib.request.Request(found["urls"][0].rstrip("/") + "/note", headers=AUTHORIZATION)
assert urllib.request.urlopen(request, timeout=120).read() == b"uploaded\n"
call("POST", f"jobs/{server}/cancel")
