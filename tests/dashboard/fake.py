"""A controller that is all talk: the REST interface with 10,000 made-up jobs, and a leader that the test changes."""

import json
import random
import re
import threading
import time
from datetime import datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

PAGE = Path(__file__).parents[2] / "src/controller/rest/dashboard"
TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
GIB = 2**30
STATES = ["PENDING", "QUEUED", "SCHEDULED", "RUNNING", "RECOVERING", "COMPLETED", "FAILED", "CANCELLED"]
OVER = {"COMPLETED", "FAILED", "CANCELLED"}
MACHINES = [("hopper-1", 8, "NVIDIA H100 80GB HBM3", 80), ("hopper-2", 8, "NVIDIA H100 80GB HBM3", 80),
            ("ampere", 4, "NVIDIA A100-SXM4-40GB", 40), ("desk", 2, "NVIDIA GeForce RTX 4090", 24), ("old", 4, "Tesla T4", 15)]
HOSTILE = '<img src="x" onerror="document.title=1">'


def stamp(seconds_ago):
    return (datetime.now(timezone.utc) - timedelta(seconds=seconds_ago)).isoformat().replace("+00:00", "Z")


class Cluster:
    """What the controller knows. Tests change it, and say `change()`."""

    def __init__(self, jobs=10_000):
        self.dice = random.Random(7)
        self.leader, self.term, self.applied = 1, 4, 1000
        self.token = None
        self.acts, self.problems = [], []
        # Fixed responses by path. They replace the generated ones.
        self.responses = {"/v1/services": [], "/v1/datasets": []}
        self.jobs = [self.job(number, jobs - number) for number in range(jobs, 0, -1)]
        self.by_id = {job["job_id"]: job for job in self.jobs}
        self.gpus = self.make_gpus()
        self.workers = self.make_workers()

    def change(self, **fields):
        for name, value in fields.items():
            setattr(self, name, value)
        self.applied += 1

    def job(self, number, age):
        pick = self.dice.choice
        status = pick(["RUNNING"] * 2 + ["QUEUED"] * 5 + ["PENDING"]) if age < 60 else pick(["COMPLETED"] * 8 + ["FAILED", "CANCELLED"])
        submitted = 40 + age * 97
        started = None if status in ("QUEUED", "PENDING") else submitted - 30
        ended = {"FAILED": pick([{"reason": "EXIT", "exit_code": 1, "message": None}, {"reason": "OUT_OF_MEMORY_GPU", "exit_code": 1, "message": "CUDA out of memory. Tried to allocate 2.50 GiB"}]),
                 "CANCELLED": {"reason": "USER", "exit_code": None, "message": None}}.get(status)
        array = number % 9 == 0
        tasks = dict.fromkeys(map(str.lower, STATES), 0)
        tasks[status.lower()] = 1
        if array:
            tasks.update(completed=37, queued=60 if status == "QUEUED" else 0)
        name = pick(["train-llama", "finetune", "eval-mmlu", "sweep-lr", "embed-docs", "render", "ablation-attention-window"]) + f"-{number % 40}"
        command = ["sh", "-c", "set -e\npython train.py --seed 7 \\\n  --data /data/wiki\necho done\n"]
        return {
            "job_id": str(number), "name": HOSTILE if number == 9_990 else name, "user": pick(["ada", "grace", "linus", "margaret"]),
            "queue": pick(["default", "default", "night", "urgent"]), "status": status,
            "reason": {"QUEUED": pick(["RESOURCES", "RESOURCES", "PRIORITY", "QUOTA"]), "PENDING": pick(["HELD", "DEPENDENCY"])}.get(status),
            "priority": pick([0, 0, 10]), "submitted_at": stamp(submitted), "started_at": started and stamp(started),
            "completed_at": stamp(max(started - 600, 5)) if status in OVER else None, "tasks": tasks, "cpus": 8, "memory": 32 * GIB,
            "gpus": (gpus := pick([1, 1, 2, 4])), "gpus_per_node": gpus, "nodes": 1, "is_array": array, "workers": [pick(MACHINES)[0]] if status == "RUNNING" else [],
            "ended": ended and {"signal": None, **ended}, "time_limit": 14_400,
            "spec": {"name": name, "resources": {"gpus": 1, "gpu_memory": "16G"}, "execution": {"entrypoint": command, "env": {"SEED": "7"}}, "time_limit": "4h"},
            "allocation": None, "error_message": None,
        }

    def make_gpus(self):
        running = [job["job_id"] for job in self.jobs if job["status"] == "RUNNING"]
        gpus = []
        for worker, number, model, gib in MACHINES:
            for index in range(number):
                total = gib * GIB
                holder = self.dice.choice(running) if running and self.dice.random() < 0.8 else None
                used = int(total * self.dice.uniform(0.3, 0.97)) if holder else 0
                gpus.append({
                    "device_id": f"gpu-{index}", "worker": worker, "uuid": f"GPU-{worker}-{index}", "device_type": "GPU", "vendor": "NVIDIA",
                    "model_name": model, "total_memory_bytes": total, "available_memory_bytes": 0 if holder else total, "used_memory_bytes": used,
                    "foreign_memory_bytes": 0, "utilization_pct": self.dice.randint(60, 100) if holder else 0,
                    "temperature_celsius": self.dice.randint(55, 78) if holder else 34, "power_usage_watts": self.dice.randint(200, 650) if holder else 41,
                    "compute_capability": "9.0", "state": "HEALTHY", "reason": None, "held_by": [f"{holder}.0.1"] if holder else [], "vram_guard": "ENFORCED",
                })
        gpus[5].update(state="QUARANTINED", reason="it fell off the bus (XID 79)", held_by=[], utilization_pct=None, temperature_celsius=None, power_usage_watts=None)
        for gpu in gpus[-4:]:
            gpu.update(state="OFFLINE", utilization_pct=None, temperature_celsius=None, power_usage_watts=None)
        gpus[17].update(foreign_memory_bytes=9 * GIB, available_memory_bytes=max(gpus[17]["available_memory_bytes"] - 9 * GIB, 0), used_memory_bytes=max(gpus[17]["used_memory_bytes"], 9 * GIB))
        gpus[17]["foreign_programs"] = [{"account": "ada", "program": HOSTILE, "since": "2026-01-05T09:30:00.000Z"}]
        return gpus

    def make_workers(self):
        workers = []
        for number, (name, gpus, _, _) in enumerate(MACHINES):
            used = sum(bool(gpu["held_by"]) for gpu in self.gpus if gpu["worker"] == name)
            workers.append({
                "worker_id": f"w{number + 1}", "name": name, "hostname": name, "ip_address": f"10.0.0.{number + 10}", "status": "HEALTHY", "condition": "READY",
                "reason": None, "version": "0.2.0", "total_cpus": gpus * 16, "cpus_used": used * 8, "total_memory_bytes": gpus * 128 * GIB,
                "memory_used": used * 32 * GIB, "gpus": gpus, "gpus_used": used, "running": used, "labels": {"rack": "b2"} if gpus == 8 else {},
                "ephemeral": False, "registered_at": stamp(900_000), "last_heartbeat": stamp(1), "devices": [],
            })
        workers[4].update(status="OFFLINE", condition="UNREACHABLE", reason="nothing was heard for 4m", last_heartbeat=stamp(240))
        workers[3].update(status="DEGRADED", condition="DRAINING", reason="new fans")
        return workers

    def status(self):
        tasks = {state.lower(): sum(job["status"] == state for job in self.jobs) for state in STATES}
        return {
            "cluster_id": "5f1c", "leader": self.leader, "version": "0.2.0", "controllers": 3, "controllers_reachable": 3 if self.leader else 1,
            "workers": len(MACHINES), "workers_ready": 3, "cpus": 416_000, "cpus_used": 160_000, "memory": 3328 * GIB, "memory_used": 640 * GIB,
            "gpus": len(self.gpus), "gpus_used": sum(bool(gpu["held_by"]) for gpu in self.gpus), "jobs_submitted": len(self.jobs), "tasks": tasks,
            "problems": self.problems,
        }

    def utilization(self):
        """Ten hours of history, of which the fifth is missing."""
        start = datetime.now(timezone.utc) - timedelta(hours=10)
        points = [{"at": (start + timedelta(hours=hour)).isoformat(), "gpus": 26.0, "gpus_allocated": 13.0, "gpu_utilization_percent": None, "tasks_waiting": 2.5}
                  for hour in range(10) if hour != 4]
        return {"since_at": start.isoformat(), "until_at": stamp(0), "step_seconds": 3600, "points": points, "unreachable": [3]}

    def members(self):
        role = lambda number: "LEADER" if number == self.leader else "VOTER"
        members = [{"id": number, "address": f"ctl{number}:7070", "role": role(number), "reachable": True, "matched": self.applied, "lag": 0,
                    "applied": self.applied, "state_hash": "9a3fe1c0577b", "version": "0.2.0", "feature_level": 5} for number in (1, 2, 3)]
        return {"cluster_id": "5f1c", "answered_by": 2, "leader": self.leader, "term": self.term, "generation": 1, "last_log": self.applied, "feature_level": 5, "members": members}

    def find(self, query):
        """A page of jobs, newest first, and the cursor of the next one."""
        value = lambda name: query.get(name, [None])[0]
        jobs = self.jobs
        if value("active"):
            jobs = [job for job in jobs if job["status"] not in OVER]
        for field in ("status", "user", "queue", "reason"):
            if value(field):
                jobs = [job for job in jobs if job[field] in value(field).split(",")]
        if value("search"):
            jobs = [job for job in jobs if value("search") in job["name"]]
        if value("cursor"):
            jobs = [job for job in jobs if int(job["job_id"]) < int(value("cursor"))]
        page = jobs[:int(value("limit") or 100)]
        if value("spec") == "false":
            page = [{key: item for key, item in job.items() if key != "spec"} for job in page]
        return page, page[-1]["job_id"] if len(page) < len(jobs) else None

    def tasks(self, job):
        ended = job["ended"]
        return [{"task_id": f"{job['job_id']}.{index}", "index": index, "status": job["status"], "attempt": 2 if job["started_at"] else 0, "failures": 0,
                 "worker_names": job["workers"], "gpus": ["gpu-0"] if job["workers"] else [], "placed_at": job["started_at"], "started_at": job["started_at"],
                 "ended_at": job["completed_at"], "stopping": False, "ended": ended} for index in range(97 if job["is_array"] else 1)]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    @property
    def cluster(self):
        return self.server.cluster

    def do_GET(self):
        if not self.server.is_open:
            self.close_connection = True
            return None
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        if not url.path.startswith("/v1/"):
            return self.file(url.path)
        if url.path == "/v1/health":
            leader = self.cluster.leader
            return self.json({"status": "ok" if leader else "no leader", "id": 2, "term": self.cluster.term, "leader": leader, "applied": self.cluster.applied}, 200 if leader else 503)
        if not self.is_let_in():
            return None
        if url.path in self.cluster.responses:
            return self.json(self.cluster.responses[url.path])
        if url.path == "/v1/whoami":
            return self.json({"user": "ada", "role": "admin", "credential": "token ada", "job_owner": "ada"})
        if url.path == "/v1/events":
            return self.json([{"happened_at": "2026-01-31T12:00:00Z", "event": "WORKER_SILENT", "job_id": None, "workers": ["ampere"], "user": None, "by": None, "text": "ampere"}])
        if url.path == "/v1/utilization":
            return self.json(self.cluster.utilization())
        if not self.cluster.leader and url.path != "/v1/cluster":
            return self.problem(503, "no controller leads: ask again in a moment")
        known = {"/v1/status": self.cluster.status, "/v1/cluster": self.cluster.members, "/v1/workers": lambda: self.cluster.workers, "/v1/gpus": lambda: self.cluster.gpus,
                 "/v1/queues": lambda: [{"name": name, "priority": priority, "weight": 1, "max_gpus": limit, "guaranteed_gpus": 0, "open": True, "waiting_jobs": 9, "active_tasks": 3}
                                        for name, priority, limit in [("default", 0, None), ("night", 0, 8), ("urgent", 10, None)]],
                 "/v1/usage": lambda: {"rows": [{"name": "ada", "attempts": 12, "gpu_hours_asked": 103.4, "gpu_hours_measured": 100.0, "gpu_hours_used": 61.0, "gpu_hours_wasted": 2.5, "gpu_hours_waited": 10.0, "cpu_hours": 400.0}]},
                 "/v1/policy": lambda: {"policy": {"order": "priority", "placement": "best-fit", "ageing_interval": "3600s", "preemptions": 2}, "users": {}, "reservations": {}}}
        if url.path in known:
            return self.json(known[url.path]())
        if url.path == "/v1/jobs":
            page, cursor = self.cluster.find(query)
            return self.json(page, headers={"X-Next-Cursor": cursor} if cursor else {})
        return self.about_job(url.path, query)

    def about_job(self, path, query):
        id, index, part = re.fullmatch(r"/v1/jobs/(\w+)(?:[.](\d+))?/?([\w/-]*)", path).groups()
        job = self.cluster.by_id.get(id)
        if not job:
            return self.problem(404, f"there is no job {id}")
        if part == "explain":
            lines = ["It needs 2 GPUs with 16G each. hopper-1 and hopper-2 have one free, ampere has none."] if job["status"] == "QUEUED" else []
            ahead = 3 if lines else None
            return self.json({"target": id, "state": job["status"], "reason": job["reason"], "ended": None, "lines": lines, "ahead": ahead, "start_basis": "EARLIER_RUN_TIMES" if lines else None, "earliest_start": lines and int(time.time() * 1000) + 5_400_000 or None})
        if part == "tasks":
            state = query.get("status", [None])[0]
            tasks = [task for task in self.cluster.tasks(job) if state in (None, task["status"]) and index in (None, str(task["index"]))]
            start = int(query.get("cursor", [0])[0])
            end = start + int(query.get("limit", [100])[0])
            return self.json(tasks[start:end], headers={"X-Next-Cursor": str(end)} if end < len(tasks) else {})
        if part == "metrics":
            summary = {"cpu_seconds": 5400.0, "peak_memory_bytes": 12 << 30, "peak_vram_bytes": 34 << 30, "gpu_utilization_percent": 61}
            samples = [{"milli_cpus": 900, "memory_mib": 100 * at, "vram_mib": 34 << 10, "gpu_percent": None if at == 7 else at % 100} for at in range(120)]
            node = {**summary, "attempt_id": f"{id}.{index}.1", "node": 0, "worker": "hopper-1", "started_at": job["started_at"], "ended_at": None, "series": {"step_ms": 64_000, "samples": samples}}
            return self.json({"attempts": [node], "total": summary, "more": 0})
        if part == "curves":
            return self.json([])
        if part == "output-files":
            return self.json({"attempts": [], "more": 0})
        if part == "logs/page":
            return self.log_page(job, query)
        return self.json({**job, "held_by": "ada" if job["reason"] == "HELD" else None, "waits_for": [], "task_list": self.cluster.tasks(job)[:10]})

    def do_POST(self):
        if not self.is_let_in():
            return
        self.cluster.acts.append(self.path)
        _, _, noun, id, action = self.path.split("?")[0].split("/")
        if noun == "jobs" and action == "cancel":
            self.cluster.by_id[id].update(status="CANCELLED", completed_at=stamp(0), ended={"reason": "USER", "exit_code": None, "signal": None, "message": None})
        self.cluster.change()
        self.json({"job_id": id, "status": "CANCELLED", "message": f"Job {id}: {action} is done"})

    def is_let_in(self):
        if self.cluster.token in (None, self.headers.get("Authorization", "").removeprefix("Bearer ")):
            return True
        self.problem(401, "the token is missing or wrong")
        return False

    def file(self, path):
        file = PAGE / (path.strip("/") or "index.html")
        if file.parent != PAGE or not file.is_file():
            return self.problem(404, "there is no such page")
        headers = {"Content-Type": TYPES[file.suffix], "Content-Security-Policy": "default-src 'self'; base-uri 'none'; frame-ancestors 'none'", "X-Content-Type-Options": "nosniff"}
        return self.answer(200, headers, file.read_bytes())

    def json(self, value, status=200, headers={}):
        self.answer(status, {"Content-Type": "application/json", **headers}, json.dumps(value).encode())

    def problem(self, status, detail):
        problem = {"type": "about:blank", "title": "refused", "status": status, "detail": detail}
        self.answer(status, {"Content-Type": "application/problem+json"}, json.dumps(problem).encode())

    def answer(self, status, headers, body):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_page(self, job, query):
        steps = [f"  step {step * 50:>6}  loss {3.2 * 0.996**step:.4f}  lr 3.0e-04  tokens/s 41,{step:03}" for step in range(400)]
        lines = [] if "cursor" in query else ["\x1b[32mLoading\x1b[0m the tokenizer", "<b>not bold</b>", *steps]
        is_live = job["status"] == "RUNNING" and query["attempt"] == ["2"]
        if is_live:
            lines.append(f"still at it, entry {self.cluster.applied}")
        self.json({"lines": lines, "unfinished": [], "cursor": "1", "has_more": False, "is_last": not is_live, "skips_start": False, "problems": []})


class Server(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, port=0, cluster=None):
        self.cluster = cluster or Cluster()
        self.is_open = True
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """Browsers break connections off whenever they like."""

    def close(self):
        self.is_open = False
        self.shutdown()
        self.server_close()


if __name__ == "__main__":
    server = Server(port=8010)
    print(f"{server.url} – Enter changes the leader")
    while input() is not None:
        server.cluster.change(leader=server.cluster.leader % 3 + 1, term=server.cluster.term + 1)
