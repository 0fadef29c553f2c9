"""A Python program written against release 3716d08. Frozen: do not edit."""

import asyncio

import drigs

client = drigs.Client(patience=60.0)
job = client.submit("printenv WHO", name="py", gpus=1, gpu_memory="8G", memory=2**30, time_limit="1h", env={"WHO": "ada"})
assert list(client.logs(job, follow=True)) == ["ada"]
assert client.wait(job, timeout=120, check=True).status == drigs.JobStatus.COMPLETED
assert job in [it.job_id for it in client.jobs(status="COMPLETED", name="py")]
client.requeue(job)
client.wait(job, check=True)
assert next(client.tasks(job))["attempt"] == 2

sweep = client.map("echo rate {}", [0.1, 0.01], at_once=1)
client.wait(sweep, check=True)
assert list(client.logs(f"{sweep}.1")) == ["rate 0.01"]

later = client.submit(["true"], more={"begin": "now+1h"})
client.hold(later)
assert client.explain(later)["reason"] == "HELD"
client.release(later)
client.cancel(later)
assert asyncio.run(drigs.AsyncClient().job(later)).status == drigs.JobStatus.CANCELLED

try:
    client.job("999999")
except drigs.NotFound:
    pass
else:
    raise AssertionError("an unknown job must raise NotFound")

with drigs.Executor() as pool:
    assert pool.submit(pow, 2, 10).result() == 1024

assert client.workers() and client.gpus() and client.queues() and client.status()
assert client.usage(by="name")["rows"] and client.events(job=job)
