"""Two real language models take turns on one simulated GPU, with llama.cpp's server and OpenAI's client."""

import json
import shutil
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from pathlib import Path

from cluster import Cluster
from drigs_testing import DRIGS, TIMEOUT, VENV, reserved_address, wait_for

PYTHON = VENV / "bin/python"
MODELS = ("distilbert/distilgpt2", "openai-community/gpt2")
REQUESTS = 200
# Sends a streamed request for each line of input, which has a URL and a model. It never retries.
CLIENT = """
import functools, json, os, sys, openai
connect = functools.cache(lambda url: openai.OpenAI(base_url=url, api_key=os.environ["DRIGS_TOKEN"], max_retries=0))
for line in sys.stdin:
    url, model = line.split()
    messages = [{"role": "user", "content": "The capital of France is"}]
    try:
        chunks = connect(url).chat.completions.create(model=model, messages=messages, temperature=0, max_tokens=8, stream=True)
        print(json.dumps([(it.model, it.choices[0].delta.content) for it in chunks if it.choices]), flush=True)
    except Exception as error:
        print(json.dumps(repr(error)), flush=True)
"""


def is_healthy(address):
    try:
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/health", timeout=TIMEOUT).read()
    except urllib.error.URLError:
        return False


class Turns(unittest.TestCase):
    def start_request(self, url, model):
        print(url, model, file=self.client.stdin, flush=True)

    def answer(self):
        return json.loads(self.client.stdout.readline())

    def by_hand(self, cluster, command, model):
        with reserved_address() as address:
            server = cluster.spawn(*command, "--port", address.split(":")[1], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            wait_for("the server", lambda: is_healthy(address))
            self.start_request(f"http://{address}/v1", model)
            pieces = self.answer()
            server.kill()
        self.assertIsInstance(pieces, list)
        self.assertGreater(len(pieces), 2)
        return pieces

    def test_no_request_fails_while_the_leader_dies_and_a_job_trains(self):
        directory, commands = Path(self.enterContext(tempfile.TemporaryDirectory())), {}
        for index, model in enumerate(MODELS):
            file = directory / f"{index}.gguf"
            subprocess.run([PYTHON, Path(__file__).with_name("gpt2_gguf.py"), model, file], check=True, timeout=1200)
            commands[model] = [shutil.which("llama-server"), "-m", file, "-t", 1, "-np", 1, "--chat-template", "chatml", "-a", model]
            commands[model] += ["--no-warmup", "--fit", "off"]
        cluster = self.enterContext(Cluster(tls=True, worker_args=["--gpus", "simulated:1xT4"]))
        token = cluster.token("ann")
        self.client = cluster.spawn(PYTHON, "-c", CLIENT, token=token, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        expected = {model: self.by_hand(cluster, commands[model], model) for model in MODELS}
        self.assertNotEqual(*expected.values())
        for model in MODELS:
            flags = ["-G", 1, "--model", model, "--sleep-after", "10m", "--ready-path", "/health"]
            cluster.submit(*flags, "--", "sh", "-c", 'exec "$@" --port $DRIGS_SERVICE_PORT', "sh", *commands[model], token=token)

        # The local URL starts on the leader, so that one request is in progress on the controller that is killed.
        leader = cluster.leader()
        addresses = ",".join(it.address for it in sorted(cluster.controllers, key=lambda it: it is not leader))
        options = {"token": token, "env": {"DRIGS_CONTROLLERS": addresses}, "stdout": subprocess.PIPE}
        local = cluster.spawn(DRIGS, "services", "--local-port=0", "--no-header", **options)
        url = local.stdout.readline().split()[4].partition("/ann/")[0] + "/v1"

        failures, began = {}, time.monotonic()
        for number in range(REQUESTS):
            model = MODELS[number % 2]
            self.start_request(url, model)
            if number == 60:
                training = cluster.submit("-G", 1, "--", "sh", "-c", "sleep 5; echo trained on $CUDA_VISIBLE_DEVICES", token=token)
            if number == 120:
                self.assertEqual(cluster.state(training), "COMPLETED")
                self.assertIs(cluster.leader(), leader)
                leader.kill()
            if (pieces := self.answer()) != expected[model]:
                failures[number] = pieces
        starts = sum(it["event"] == "WAKE" for it in cluster.json("events", "--limit", 1000))
        print(f"{REQUESTS} requests in {time.monotonic() - began:.0f} s; {starts} wakes among the last 1000 events; failed: {failures}")
        print(expected)
        self.assertLessEqual(failures.keys(), {120})
