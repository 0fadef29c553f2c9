"""Runs the commands of docs/guide/language-models.md with the real `hf`, Transformers, Ray and vLLM, on simulated GPUs.

The cluster's network has no route out. It has mirrors of the packages, and of a small model under the name of the page's model.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from drigs_testing import ROOT, TIMEOUT, VENV, wait_for
from model_hub import ModelHub
from project_helpers import ProjectTest, on, sh

DOWNLOAD, RAY, SERVE = re.findall(r"(?s)```sh\n(.*?)```", (ROOT / "docs/guide/language-models.md").read_text())
CREATE, GENERATE = re.split(r"(?m)^(?=drigs run)", DOWNLOAD)
NAME, SMALL_MODEL = "Qwen/Qwen3-8B", "HuggingFaceTB/SmolLM2-135M-Instruct"
VLLM = VENV.parent / "vllm"
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
NO_STATISTICS = {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_UPDATE_CHECK": "1", "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1"}

GENERATE_PY = f"""
from transformers import AutoModelForCausalLM, AutoTokenizer
tokenizer, model = AutoTokenizer.from_pretrained("{NAME}"), AutoModelForCausalLM.from_pretrained("{NAME}")
prompt = tokenizer.apply_chat_template({QUESTION}, add_generation_prompt=True, return_tensors="pt")
print("got", repr(tokenizer.decode(model.generate(**prompt, max_new_tokens=10)[0])))
"""
TRAIN_PY = """
import json, os, time, ray
ray.init()
resources = ray.cluster_resources()

@ray.remote(num_cpus=1, num_gpus=1)
class Probe:
    def place(self, data):
        assert len(data) == 1 << 20 and os.environ["OMP_NUM_THREADS"] == "1"
        assert ray.get_runtime_context().get_temp_dir().startswith(os.environ["TMPDIR"])
        return [os.environ[it] for it in ("DRIGS_JOB_ID", "DRIGS_WORKER_ID", "CUDA_VISIBLE_DEVICES")]

probes = [Probe.remote() for _ in range(4)]
def places():
    return ray.get([it.place.remote(ray.put(bytes(1 << 20))) for it in probes])

places()
print("running at", os.environ["RAY_ADDRESS"])
while not os.path.exists("/var/tmp/finish-" + os.environ["DRIGS_JOB_ID"]):
    time.sleep(0.2)
print("got", json.dumps([resources["CPU"], resources["GPU"], places()]))
"""


class RecipeTest(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.index.add_wheel_files(VENV.parent / "model-wheels")
        cls.env = {**NO_STATISTICS, "UV_DEFAULT_INDEX": f"{cls.index.url}/simple", "UV_PYTHON_DOWNLOADS": "never"}
        cls.workers = [cls.add_worker("--gpus", "simulated:4xT4", "--dataset-cache-size", "1G", per_user=True) for _ in range(2)]
        for worker in cls.workers:
            worker.shell("iptables -w -F INPUT; iptables -w -A OUTPUT -o eth0 ! -d 10.77.0.0/16 -j REJECT")
            worker.shell("sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf")

    def tearDown(self):
        for worker in self.workers:
            rules = subprocess.check_output([*worker.prefix, "iptables", "-w", "-vS", "OUTPUT"], text=True)
            self.assertIn("-c 0 0 -j REJECT", rules, "a program tried to reach an address outside the cluster")

    def start(self, recipe, *flags, token=None):
        """Runs a recipe with more flags, and returns its job without waiting for it."""
        script = re.sub(r"drigs (run|submit)", 'drigs >job.json submit -o json "$@"', recipe)
        self.cluster.run("bash", "-ec", script, "bash", *(f"--env={k}={v}" for k, v in self.env.items()), *flags, token=token)
        job = json.loads((self.dir / "job.json").read_text())["job_id"]
        self.addCleanup(self.cluster.drigs, "cancel", job, token=token, check=False)
        return job

    def wait_while_running(self, job, condition):
        def holds():
            self.assertNotIn(self.cluster.state(job), ("FAILED", "COMPLETED"), self.logs(job))
            return condition()

        return wait_for(lambda: self.logs(job), holds, timeout=4 * TIMEOUT, interval=2)

    def assert_no_job_process_is_left(self):
        def left():
            pids = ",".join(str(pid) for it in self.workers for pid in it.pids())
            return re.findall(r"(?m)^ *[1-9].*", self.cluster.run("ps", "-o", "uid=,args=", "-p", pids).stdout)

        wait_for(lambda: f"the end of {left()}", lambda: not left())


class Ray(RecipeTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # Even without usage statistics, Ray sends one report, and asks the clouds' metadata services unless this file exists.
        cls.env["RAY_USAGE_STATS_REPORT_URL"] = cls.index.url
        for worker in cls.workers:
            cls.cluster.drigs("run", *on(worker), *sh("echo {} >~/ray_bootstrap_config.yaml"))

    def setUp(self):
        super().setUp()
        self.write({"requirements.txt": "ray[default]", "train.py": TRAIN_PY})
        shutil.copy(ROOT / "examples/with-ray.sh", self.dir)

    def address(self, job):
        return self.wait_while_running(job, lambda: re.search(r"running at (\S+)", self.logs(job)))[1]

    def test_two_jobs_share_the_workers_and_each_has_its_own_resources(self):
        """ray-project/ray#10154: the ports of two clusters collided. #12264: the end of one stopped the other."""
        jobs, gpus = [self.start(RAY), self.start(RAY.splitlines()[1])], set()
        self.assertEqual(len({self.address(job) for job in jobs}), 2)
        for job in jobs:
            for worker in self.workers:
                (worker.dir / f"scratch/finish-{job}").touch()
            [[*resources, places]] = map(json.loads, self.got(job))
            self.assertEqual((resources, {it[0] for it in places}), ([4, 4], {str(job)}))
            gpus |= {(worker, gpu) for _, worker, gpu in places}
        self.assertEqual(len(gpus), 8)
        self.assert_no_job_process_is_left()

    def test_the_command_waits_for_a_late_node_and_its_exit_code_counts(self):
        self.write({"requirements.txt": "ray", "train.py": "import ray; ray.init(); raise SystemExit(40 + len(ray.nodes()))"})
        for late in 0, 1:
            job = self.start(RAY, "--setup", f"[ $DRIGS_NODE != {late} ] || sleep 20")
            self.assertEqual(self.finish(job, "FAILED").ended.exit_code, 42, self.logs(job))
            self.assert_no_job_process_is_left()

    def test_the_job_fails_if_ray_ends_on_the_second_node(self):
        job = self.start(RAY)
        address = self.address(job)
        [second] = [it for it in self.workers if not address.startswith(it.host)]
        listed = self.cluster.run("ps", "-o", "pid=,comm=", "-p", ",".join(map(str, second.pids()))).stdout
        os.kill(int(re.search(r"(\d+) raylet", listed)[1]), 9)
        self.finish(job, "FAILED")
        self.assertIn("Ray ended on this node", self.logs(job))

    def test_a_missing_argument_is_named(self):
        self.write({"requirements.txt": ""})
        for missing, advice in ("--nodes 2", "add --nodes"), ("--secret RAY_AUTH_TOKEN", "add --secret"), ("python train.py", "no command"):
            job = self.start(RAY.replace(missing, ""))
            self.finish(job, "FAILED")
            self.assertIn(advice, self.logs(job))


class Models(RecipeTest):
    @classmethod
    def setUpClass(cls):
        model = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        download = [VLLM / "bin/hf", "download", SMALL_MODEL, "--exclude", "*/*", "--quiet", "--local-dir", model]
        subprocess.run(download, env={**os.environ, **NO_STATISTICS}, check=True, timeout=1200)
        super().setUpClass()
        cls.hub = cls.cluster.enter_context(ModelHub(model))
        cls.env["HF_ENDPOINT"] = cls.hub.url
        # This package only links to the several gigabytes that `.ci/extended` has installed once.
        [packages] = VLLM.glob("lib/*/site-packages")
        script = "#!python\n" + (VLLM / "bin/vllm").read_text()
        link = f"import sys; sys.path.insert(0, '/var/lib/vllm/{packages.relative_to(VLLM)}')\n"
        cls.index.add_wheel("vllm", "1+cpu", more={"vllm.pth": link, "vllm-1+cpu.data/scripts/vllm": script})
        for worker in cls.workers:
            # A dataset's command gets no variables from the job, so a wrapper names the mirrors.
            settings = " ".join(f"{name}={value}" for name, value in cls.env.items())
            (worker.dir / "uv").write_text(f'#!/bin/sh\n{settings} exec {worker.dir}/tools/uv "$@"\n')
            worker.shell(f"install -Dt /var/lib/drigs/tools {worker.dir}/uv; mkdir /var/lib/vllm; mount --bind {VLLM} /var/lib/vllm")
        cls.cluster.run("bash", "-ec", CREATE)

    def test_a_model_is_downloaded_once_for_each_worker_until_it_is_evicted(self):
        """huggingface/huggingface_hub#2580, #1141 and #2797: a cache failed for a second user, and on a read-only file system."""
        first, second = self.workers
        self.write({"requirements.txt": "vllm", "generate.py": GENERATE_PY})
        self.assertIn("Paris", self.got(self.start(GENERATE, *on(first), token=self.bob))[0])
        self.write({"generate.py": f"open('{NAME}/model.safetensors')"})
        for job in [self.start(GENERATE, *on(it), token=token) for it in self.workers for token in (self.ann, self.bob)]:
            self.finish(job)
        self.assertEqual(sorted(self.hub.downloads), [first.host, second.host])
        first.shell("test $(du -sm /var/lib/drigs-users | cut -f1) = 1")

        first.args[first.args.index("--dataset-cache-size") + 1] = "100M"
        self.evict_now(first)
        wait_for("the eviction", lambda: not list(first.data.glob("datasets/*/data")))
        self.finish(self.start(GENERATE, *on(first)))
        self.assertEqual(self.hub.downloads[2:], [first.host])

    def test_vllm_answers_from_two_nodes(self):
        # This skips Inductor. `--enforce-eager` would also skip the warm-up, without which a pipeline fails on the CPU.
        small = "-cc.mode=2 -cc.backend=eager --dtype float32 --max-model-len 256 --max-num-batched-tokens 256 --max-num-seqs 2"
        recipe = SERVE.replace("$role", f"$role {small}")
        job = self.start(recipe, "--env=VLLM_CPU_KVCACHE_SPACE=1", "--env=VLLM_CPU_OMP_THREADS_BIND=nobind")
        [service] = self.wait_while_running(job, lambda: [it for it in self.cluster.json("services") if it["ready"] and it["urls"]])
        body = json.dumps({"model": NAME, "messages": QUESTION, "temperature": 0, "max_tokens": 10})
        url = service["urls"][0].split("/ann/")[0] + "/v1/chat/completions"
        answer = self.cluster.run("curl", "-sS", "--oauth2-bearer", self.ann, "--json", body, url).stdout
        self.assertIn("Paris", answer, self.logs(job))
        self.assertIn("Worker_PP1", self.logs(job))
        self.cluster.drigs("cancel", job)
        self.assert_no_job_process_is_left()
