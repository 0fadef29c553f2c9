"""An HTTP client written against release 9a5ebef8. Frozen: do not edit."""

import json
import os
import time
import urllib.error
import urllib.request
import uuid
from typing import Any

HEADERS = {"Authorization": "Bearer " + os.environ["DRIGS_TOKEN"], "Content-Type": "application/json"}
MODEL_SERVER = """
import http.server, os
class Echo(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["DRIGS_SERVICE_PORT"])), Echo).serve_forever()
"""


def call(method: str, path: str, body: Any = None, status: int = 200, url: str = os.environ["DRIGS_URL"]) -> Any:
    data = None if body is None else json.dumps(body).encode()
    try:
        response = urllib.request.urlopen(urllib.request.Request(f"{url}/v1/{path}", data, HEADERS, method=method), timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    content = response.read()
    assert response.status == status, (method, path, response.status, content)
    return json.loads(content) if content else None


def spec(entrypoint: Any, **settings: Any) -> dict[str, Any]:
    return {"execution": {"entrypoint": entrypoint}, **settings}


def wait(job: str) -> str:
    while (status := call("GET", f"jobs/{job}/wait?timeout=30")["status"]) not in ("COMPLETED", "FAILED", "CANCELLED"):
        pass
    return status


dataset = call("POST", "datasets", {"name": "rest-loss", "command": "echo '{\"loss\": 0.5}' >results"}, 201)
assert dataset in call("GET", "datasets") and not dataset["shared"]
train = spec('cp "$DRIGS_DATASET_REST_LOSS/results" "$DRIGS_RESULTS_FILE"', datasets=["rest-loss"], setup="true", sweep={"seed": [1]})
batch = {"jobs": [{"spec": train, "idempotency_key": str(uuid.uuid4())}, {"spec": spec("true", queue="missing")}]}
first, second = call("POST", "batches", batch)["jobs"]
job = first["accepted"]["job_id"]
assert "missing" in second["rejected"]["detail"]
assert call("POST", "batches", batch)["jobs"][0]["accepted"]["job_id"] == job
assert wait(job) == "COMPLETED"
assert [(it["parameters"], it["results"]) for it in call("GET", f"jobs/{job}/tasks")] == [({"seed": "1"}, {"loss": "0.5"})]

again = call("POST", f"jobs/{job}/rerun", {"name": "again"}, 201)["job_id"]
assert wait(again) == "COMPLETED"
assert call("GET", f"jobs/{again}")["name"] == "again"
call("DELETE", f"datasets/rest-loss@{dataset['version']}", status=204)
assert call("POST", "jobs?strict=true", spec("true", resources={"gpus": 1, "min_cuda": "99.0"}), 400)["reason"] == "INFEASIBLE"

# No job asks for notifications, so nothing is sent to this address.
call("PUT", "destinations/discord", {"url": "https://chat.invalid/hook", "format": "discord", "users": ["ada"]}, 204)
call("DELETE", "destinations/discord", status=204)

model = "tiny-" + uuid.uuid4().hex[:8]
server = call("POST", "jobs", spec(["python3", "-c", MODEL_SERVER], service={"model": model, "sleep_after": "1h"}, retry=3), 201)["job_id"]
while not (found := next(it for it in call("GET", "services") if model in it.get("models", [])))["ready"]:
    time.sleep(0.1)
gateway = "/".join(found["urls"][0].split("/")[:3])
assert model in [it["id"] for it in call("GET", "models", url=gateway)["data"]]
assert call("POST", "chat/completions", {"model": model}, url=gateway) == {"model": model}
call("POST", f"jobs/{server}/cancel")
