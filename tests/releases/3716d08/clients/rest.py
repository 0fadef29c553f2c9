"""An HTTP client written against release 3716d08. Frozen: do not edit."""

import json
import os
import urllib.error
import urllib.request
import uuid


def call(method, path, body=None, status=200, **headers):
    headers |= {"Authorization": "Bearer " + os.environ["DRIGS_TOKEN"], "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{os.environ['DRIGS_URL']}/v1/{path}", data, headers, method=method)
    try:
        response = urllib.request.urlopen(request, timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    text = response.read().decode()
    assert response.status == status, (method, path, response.status, text)
    return json.loads(text) if "json" in response.headers.get("Content-Type", "") else text


def wait(job):
    while (status := call("GET", f"jobs/{job}/wait?timeout=30")["status"]) not in ("COMPLETED", "FAILED", "CANCELLED"):
        pass
    return status


spec = {"name": "rest", "resources": {"gpus": 1}, "execution": {"entrypoint": "echo 'a  b'", "args": ["&&"]}}
key = {"Idempotency-Key": str(uuid.uuid4())}
job = call("POST", "jobs", spec, 201, **key)["job_id"]
assert call("POST", "jobs", spec, 201, **key)["job_id"] == job
assert wait(job) == "COMPLETED"
assert call("GET", f"jobs/{job}/logs", Accept="text/plain") == "a  b &&\n"
assert call("GET", f"jobs/{job}/diagnose")["health_score"] == 100
call("POST", f"jobs/{job}/requeue")
assert wait(job) == "COMPLETED"
assert call("GET", f"jobs/{job}/tasks")[0]["attempt"] == 2

later = call("POST", "jobs", spec | {"begin": "now+1h"}, 201)["job_id"]
call("POST", f"jobs/{later}/hold")
assert call("GET", f"jobs/{later}/explain")["reason"] == "HELD"
call("PATCH", f"jobs/{later}", {"priority": 5})
call("POST", f"jobs/{later}/release")
assert call("GET", f"jobs/{later}")["priority"] == 5
assert later in [it["job_id"] for it in call("GET", "jobs?status=PENDING&name=rest")]
assert call("POST", f"jobs/{later}/cancel")["status"] == "CANCELLED"
call("POST", f"jobs/{later}/cancel", status=409)
call("GET", "jobs/999999", status=404)

call("PUT", "queues/rest", {"priority": 1})
assert "rest" in [it["name"] for it in call("GET", "queues")]
call("POST", "workers/worker-1/drain", {"reason": "fans"})
call("POST", "workers/worker-1/resume")
for listing in ("workers", "gpus", "status", "cluster", "policy", "usage", "events", "health"):
    assert call("GET", listing), listing
