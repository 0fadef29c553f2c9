"""deploy/notebook with a real model, and services with real OpenAI and WebSocket clients and Chromium."""

import contextlib
import json
import shutil
import ssl
import subprocess
import sys
import time
import unittest
import urllib.request

from cluster import Cluster
from drigs_testing import ROOT, TIMEOUT, VENV, wait_for
from test_services import GatewayTest, serve, wait_until_ready

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser

PYTHON = VENV / "bin/python"
NOTEBOOK = ROOT / "deploy/notebook"
MODELS = ("HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2")
DOWNLOAD = """
import sys, huggingface_hub
files = ["config.json", "generation_config.json", "model.safetensors", "tokenizer*.json"]
print(huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=files))
"""
OPENAI_CLIENT = """
import json, os, sys, openai
client = openai.OpenAI(base_url=sys.argv[1] + "v1", api_key=os.environ["DRIGS_TOKEN"], max_retries=0)
create = client.chat.completions.create
request = dict(model="model", messages=[{"role": "user", "content": "What is the capital of France?"}], temperature=0, max_tokens=12)
pieces = [chunk.choices[0].delta.content for chunk in create(stream=True, **request)]
whole = create(**request).choices[0].message.content
story = [{"role": "user", "content": "Write a very long story."}]
with create(model="model", messages=story, temperature=0, stream=True) as abandoned:
    next(abandoned)
try:
    create(model="model", messages=[])
except openai.BadRequestError as error:
    print(json.dumps([pieces, whole, error.message]))
"""
WEBSOCKET_SERVER = """
import os, tornado.ioloop, tornado.web, tornado.websocket
class Page(tornado.web.RequestHandler):
    def get(self):
        self.write('''<script>
            const socket = new WebSocket("echo");
            socket.onopen = () => socket.send("echoed, opener " + opener);
            socket.onmessage = (event) => (document.title = event.data);
        </script>''')
class Echo(tornado.websocket.WebSocketHandler):
    def on_message(self, message):
        self.write_message(message, binary=isinstance(message, bytes))
tornado.web.Application([("/", Page), ("/echo", Echo)]).listen(int(os.environ["DRIGS_SERVICE_PORT"]), "127.0.0.1")
tornado.ioloop.IOLoop.current().start()
"""
WEBSOCKET_CLIENT = """
import os, sys, websockets.sync.client
headers = {"Authorization": "Bearer " + os.environ["DRIGS_TOKEN"]}
with websockets.sync.client.connect(sys.argv[1], additional_headers=headers, max_size=None) as socket:
    for message in ("hello", os.urandom(5_000_000)):
        socket.send(message)
        print(socket.recv() == message)
print(socket.close_code)
"""


def download_model():
    for name in MODELS:
        done = subprocess.run([PYTHON, "-c", DOWNLOAD, name], capture_output=True, text=True, timeout=1200)
        if done.returncode == 0:
            return name, done.stdout.strip()
    raise AssertionError(done.stderr)


class Serving(unittest.TestCase):
    def start(self, **options):
        self.cluster = self.enterContext(Cluster(**options))
        self.token = self.cluster.token("ann")
        return self.cluster

    def python(self, *args, stdin="", **options):
        process = self.cluster.spawn(PYTHON, *args, token=self.token, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options)
        output, _ = process.communicate(stdin, TIMEOUT)
        self.assertEqual(process.returncode, 0, output)
        return output

    def add_notebook(self):
        """Starts worker.sh on a new isolated machine, with a join string as its only credential."""
        join = self.cluster.json("token", "create", "--role", "worker", "--user", "ann")["join"]
        worker = self.cluster.add_worker(join=join, start=False)
        env = {"JOIN": join, "HOME": worker.dir, "NAME": worker.name, "GPUS": "none", "LIFETIME": "11h"}
        env = {**worker.env, **{f"DRIGS_{name}": value for name, value in env.items()}}
        with worker.log.open("w") as log:
            worker.process = subprocess.Popen([*worker.prefix, "sh", NOTEBOOK / "worker.sh"], env=env, stdout=log, stderr=log)
        self.cluster.wait_for_worker(worker)
        return worker

    def test_a_chat_survives_the_loss_of_the_leader_and_of_the_worker(self):
        name, directory = download_model()
        cluster = self.start(workers=0, tls=True, controller_args=["--lease", "10s"])
        notebook = self.add_notebook()
        shutil.copytree(directory, cluster.cwd / "model")
        shutil.copy(NOTEBOOK / "server.py", cluster.cwd)
        cluster.drigs("secret", "set", "HF_TOKEN", input="not-a-real-token", token=self.token)
        flags = ["--model", "chat", "--sleep-after", "1h", "--secret", "HF_TOKEN", "--files", "server.py", "--files", "model"]
        flags += ["--lost-after", "15s"]
        job = cluster.submit(*flags, "-e", "HF_HUB_OFFLINE=1", "--", PYTHON, "server.py", "model", token=self.token, timeout=900)
        urls = wait_until_ready(cluster, "chat")["urls"]

        pieces, whole, refusal = json.loads(self.python("-c", OPENAI_CLIENT, urls[0], env={"SSL_CERT_FILE": cluster.ca}))
        print(f"{name} streamed {pieces}")
        self.assertGreater(len(pieces), 2)
        self.assertEqual("".join(pieces), whole)
        self.assertIn("`messages` must be", refusal)
        cluster.wait_for_output(job, "generation stopped")
        leader = cluster.leader()
        urls.insert(0, urls.pop(leader.id - 1))
        chat = [NOTEBOOK / "chat.py", "--temperature", 0, "--max-tokens", 24, *(url.replace("ann/chat/", "v1") for url in urls)]
        self.python(*chat, stdin="My favourite city is Lisbon.\n")

        context = ssl.create_default_context(cafile=cluster.ca)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        opener.addheaders = [("Authorization", f"Bearer {self.token}")]
        killed = time.monotonic()
        leader.kill()
        for url in urls[1:]:
            with opener.open(f"{url}v1/models", timeout=TIMEOUT) as response:
                self.assertEqual(json.load(response)["data"][0]["id"], "model")
        print(f"both other controllers had answered {time.monotonic() - killed:.2f} s after the leader was killed")

        notebook.destroy()
        wait_until_ready(cluster, "chat", 0)
        self.add_notebook()
        wait_until_ready(cluster, "chat")
        reply = self.python(*chat, stdin="What is my favourite city?\n")
        print(f"after the worker was replaced: {reply!r}")
        history = json.loads((cluster.cwd / "chat.json").read_text())
        self.assertEqual([it["role"] for it in history], ["user", "assistant"] * 2)
        # The fallback model is not trained to answer questions.
        if name == MODELS[0]:
            self.assertIn("Paris", whole)
            self.assertIn("Lisbon", reply)

    def test_websockets_from_python_and_from_the_dashboards_link(self):
        cluster = self.start(controllers=1)
        shutil.copy(NOTEBOOK / "serve.sh", cluster.cwd)
        (cluster.cwd / "echo.py").write_text(WEBSOCKET_SERVER)
        cluster.add_worker(["--gpus", "simulated:2xT4", "--label", "notebook=yes"])
        job = cluster.submit("--service", "echo", "--files", "echo.py", "-e", f"SERVER={PYTHON} echo.py", "serve.sh", token=self.token)
        [url] = wait_until_ready(cluster, "echo")["urls"]
        self.assertEqual(self.python("-c", WEBSOCKET_CLIENT, f"ws{url[4:]}echo").split(), ["True", "True", "1000"])

        browser = self.enterContext(contextlib.closing(Browser()))
        browser.call("Page.navigate", url=f"{cluster.controllers[0].url}/#/jobs/{job}")
        browser.wait("document.activeElement?.type === 'password'")
        browser.type(self.token)
        browser.press("Enter")
        link = f"document.querySelector('a[href=\"{url}\"]')"
        browser.wait(f"!!{link}")
        browser.call("Runtime.evaluate", expression=f"{link}.click()", userGesture=True)

        def tabs():
            return {it["url"]: it["title"] for it in browser.call("Target.getTargets")["targetInfos"]}

        wait_for("the service's page to use its WebSocket", lambda: tabs().get(url) == "echoed, opener null")


class Limits(GatewayTest):
    options = {"controllers": 1}

    def test_a_task_at_its_request_limit_gives_429_and_recovers(self):
        self.token = self.cluster.secret
        [url] = serve(self.cluster, "busy")["urls"]
        connections = []
        for _ in range(256):
            connections.append(self.send(f"{url}quiet"))
            self.assertEqual(connections[-1].getresponse().status, 200)
        self.refused(429, "at most 256", url)
        connections[0].close()
        self.wait_until_served(url)
