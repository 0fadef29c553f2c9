"""Computes on two dask-jobqueue jobs, then on three, and prints the results as JSON."""

import json
import os
import socket

from dask_jobqueue import SLURMCluster
from distributed import Client
from pause import midway


def square(number):
    midway(number)
    return number * number


if __name__ == "__main__":
    scheduler = {"host": socket.gethostname(), "dashboard_address": None}
    with SLURMCluster(cores=1, memory="1GB", log_directory="logs", scheduler_options=scheduler) as cluster, Client(cluster) as client:
        cluster.scale(jobs=2)
        client.wait_for_workers(2)
        total = client.submit(sum, client.map(square, range(20))).result()
        cluster.scale(jobs=3)
        client.wait_for_workers(3)
        jobs = client.run(lambda: os.environ["SLURM_JOB_ID"])
        print(json.dumps({"total": total, "jobs": sorted(jobs.values())}))
