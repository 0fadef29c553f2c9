"""Runs the examples of docs/guide as a logged-in user of a lab from `drigs init`. Each page has the test with its name.

A test fails unless it has used each example of its page, or `NOT_RUN` lists it. Small programs stand for large ones, such as vLLM.
"""

import functools
import hashlib
import io
import json
import re
import shutil
import tarfile
import textwrap
import unittest
import unittest.mock
import zlib

from drigs_testing import ROOT, TOOLS, wait_for
from drigs_testing.guide import GUIDE, SERVER, TRAIN, GuideTest, User, examples


def extended(needs, module):
    return f"needs {needs}; `.ci/extended remote/{module}` runs it"


# The page, the start of the example, its checksum, and the reason.
NOT_RUN = [
    ("checkpoints", "trainer = Trainer(", "cbaaf603", extended("Transformers", "test_guide")),
    ("interactive", "code --remote", "91f1a43b", "needs VS Code, which downloads its server"),
    ("language-models", "drigs dataset create", "082118e5", extended("`hf` and a model hub", "test_language_models")),
    ("language-models", "drigs run --project -G", "416ec07e", extended("that dataset and Transformers", "test_language_models")),
    ("language-models", "drigs run --project --nodes", "bdc9abf3", extended("Ray", "test_language_models")),
    ("language-models", "drigs submit", "3a5a4f49", extended("vLLM", "test_language_models")),
    ("laptops", "pip install", "b651aff5", "needs the repository's public address"),
    ("laptops", "cargo install", "6ca29c15", "needs the repository's public address, and compiles for minutes"),
    ("results", "drigs exec", "9ef7872f", extended("TensorBoard", "test_trackers")),
    ("results", "drigs port-forward", "5cdb9366", extended("TensorBoard", "test_trackers")),
    ("results", "run = wandb", "58b33578", extended("`wandb`", "test_trackers")),
    ("results", "import math, drigs, optuna", "21de897e", extended("Optuna", "test_trackers")),
    ("models", "import openai", "c58f1722", extended("`openai`", "test_guide")),
]
# test_tutorials.py runs all blocks of this page, also as a user of a lab from `drigs init`.
TUTORIAL = "first-results"
IMAGE = "pytorch/pytorch:2.4.1-cuda12.4-cudnn9-runtime"
# Makes a conda environment of the machine's Python.
LINK_PYTHON = 'rm "$PREFIX/bin/python"; /usr/bin/python3 -m venv --without-pip "$PREFIX"\n'
LINK_PYTHON += 'cd "$PREFIX"/lib/python3*/site-packages; /usr/bin/python3 -m zipfile -e /usr/share/python-wheels/pip-*.whl .\n'
WEBHOOK = """
from http.server import BaseHTTPRequestHandler, HTTPServer
class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])), flush=True)
        self.send_response(200)
        self.end_headers()
    def log_message(self, *_): pass
server = HTTPServer(("127.0.0.1", 9000), Handler)
print("ready", flush=True)
server.serve_forever()
"""


def checksum(example):
    return f"{zlib.crc32(example.text.encode()):08x}"


def unlisted(page, remaining):
    """Returns a row for `NOT_RUN` for each example that it lacks."""
    listed = [(start, digest) for name, start, digest, _ in NOT_RUN if name == page]
    missing = [it for it in remaining if not any(it.text.startswith(start) and digest == checksum(it) for start, digest in listed)]
    return [(page, it.text[:40], checksum(it)) for it in missing]


def page(test):
    """Opens the page that has the test's name, and checks afterwards that no example was left out."""
    name = test.__name__.removeprefix("test_").replace("_", "-")

    @functools.wraps(test)
    def run(self):
        self.open(GUIDE / f"{name}.md")
        test(self)
        self.assertEqual(unlisted(name, self.remaining), [], "run these examples, or list them in NOT_RUN")

    run.page = name
    return run


def write_channel(directory, packages):
    """Creates a conda channel. `packages` maps `NAME-VERSION` to files."""
    (directory / "noarch").mkdir(parents=True)
    records = {}
    for package, files in packages.items():
        name, version = package.split("-")
        record = {"name": name, "version": version, "build": "0", "build_number": 0, "noarch": "generic", "subdir": "noarch", "depends": []}
        paths = [{"_path": path, "path_type": "hardlink", "size_in_bytes": len(text)} for path, text in files.items()]
        info = {"info/index.json": json.dumps(record), "info/paths.json": json.dumps({"paths_version": 1, "paths": paths})}
        file = directory / f"noarch/{package}-0.tar.bz2"
        with tarfile.open(file, "w:bz2") as archive:
            for path, text in (files | info).items():
                header = tarfile.TarInfo(path)
                header.size, header.mode = len(text), 0o755
                archive.addfile(header, io.BytesIO(text.encode()))
        records[file.name] = {**record, "sha256": hashlib.sha256(file.read_bytes()).hexdigest(), "size": file.stat().st_size}
    (directory / "noarch/repodata.json").write_text(json.dumps({"info": {"subdir": "noarch"}, "packages": records}))


class Coverage(unittest.TestCase):
    def test_each_page_has_a_test(self):
        tested = [it.page for it in (vars(Pages) | vars(CommonTasks)).values() if hasattr(it, "page")]
        self.assertCountEqual([*tested, TUTORIAL], [it.stem for it in GUIDE.rglob("*.md")])

    def test_each_exception_names_an_example(self):
        for name, start, digest, reason in NOT_RUN:
            with self.subTest(page=name, start=start):
                self.assertIn(digest, [checksum(it) for it in examples(GUIDE / f"{name}.md") if it.text.startswith(start)])
            print(f"not run: {name}.md, `{start} …`: {reason}")


class Pages(GuideTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.add_wheel("tqdm", {"tqdm.py": ""})
        cls.add_wheel("gradio", {"gradio.py": ""})
        cls.add_wheel("cudalib", {"cudalib.py": ""})
        cls.add_wheel("vllm", programs={"vllm": SERVER})
        cls.add_wheel("jupyterlab", programs={"jupyter": SERVER})
        # This user works on a machine of the lab, in a shared home.
        cls.dan = cls.add_user("dan", 41003, cls.workers)

    @classmethod
    def add_machine(cls, name):
        machine = super().add_machine(name)
        (machine.disk / "etc/conda").mkdir(exist_ok=True)
        (machine.disk / "etc/conda/.condarc").write_text(f"channel_alias: file://{cls.shared}/conda\n")
        (machine.disk / "tmp/llama-server").write_text(f"#!/usr/bin/python3\n{SERVER}")
        machine.shell("install /var/tmp/llama-server /run/bin; mkdir /run/apptainer")
        machine.shell(f"mount --bind {TOOLS}/apptainer /run/apptainer; ln -s ../apptainer/bin/apptainer /run/bin")
        machine.shell("printf '#!/bin/sh\\necho GPU $CUDA_VISIBLE_DEVICES\\n' >/run/bin/nvidia-smi; chmod +x /run/bin/nvidia-smi")
        return machine

    def local_port(self):
        self.terminal("drigs services --local-port").expect("Ctrl-C")

    @page
    def test_agents(self):
        self.follow("drigs skill --install  ")
        self.follow("drigs skill --install .claude")
        for path in self.ann.home / ".agents/skills/drigs/SKILL.md", ".claude/skills/drigs/SKILL.md":
            self.assertEqual(self.user.read(path), self.ann.drigs("skill").stdout)
        self.start_job("--", "sleep", 600)
        printed = json.loads(self.ann.shell(self.take("drigs wait").replace("5m", "1s") + " 2>/dev/null", check=False))
        shown = json.loads(self.take("{", "json"))
        self.assertEqual(printed["error"], shown["error"])
        self.assertLessEqual(shown["jobs"][0].items(), printed["jobs"][0].items())

    @page
    def test_checkpoints(self):
        counter = "import os, sys\nopen('steps', 'a').write('x')\nsteps = os.path.getsize('steps')\nprint('step', steps, sys.argv[1:])\n"
        self.ann.write({"train.py": counter + "sys.exit(steps < 2)"})
        self.job = self.submit("drigs run", r"step 1 \[\]", "FAILED", check=False)
        self.assertIn("step 2 []", self.ann.output(self.submit("drigs rerun 12 --resume")))
        self.ann.write({"train.py": counter + "print('fixed'); sys.exit(steps < 2)"})
        self.assertRegex(self.ann.output(self.submit("drigs rerun 12 --resume --project")), "step 2 .*--epochs.*\n.*fixed")
        self.assertIn("step 2 []", self.ann.output(self.submit("drigs submit")))

    @page
    def test_containers(self):
        """The image is a directory with busybox, and the volume is in the test's directory."""
        image, data = self.shared / "image", self.shared / "data"
        for directory in image / "bin", image / "etc", data:
            directory.mkdir(parents=True)
        shutil.copy("/bin/busybox", image / "bin")
        for name in "sh", "cat", "mkdir":
            (image / "bin" / name).symlink_to("busybox")
        (image / "bin/python").write_text('#!/bin/sh\necho in the image; exec sh "$@"\n')
        (image / "bin/python").chmod(0o755)
        (data / "labels").write_text("cats")
        script = "mkdir out; echo weights >out/model.pt; echo '{\"loss\": 0.25}' >$DRIGS_RESULTS_FILE; [ -z $2 ] || cat $2/labels"
        self.ann.write({"train.py": script})
        output = self.check(self.take("drigs run").replace(IMAGE, str(image)), "in the image")
        self.job = int(re.search(r"submitted job (\d+)", output)[1])
        self.follow("drigs cp")
        self.assertEqual(self.user.read("model.pt"), "weights\n")
        self.check("drigs results", "0.25")
        self.check(self.take("drigs run").replace(IMAGE, str(image)).replace("/data:/data", f"{data}:/data"), "cats")
        self.ann.drigs("dataset", "create", "pets", data)
        self.check(f"drigs run --container {image} --files . --dataset pets=data -- cat data/labels", "cats")

    @page
    def test_data(self):
        self.ann.write({"train.sh": "mkdir out; echo weights >out/model.pt", "eval.sh": 'echo evaluated $(cat "$1")'})
        self.job = self.submit("drigs run --files . --")
        self.follow("drigs artifacts", "out/model.pt")
        self.follow("drigs cp")
        self.assertEqual(self.user.read("model.pt"), "weights\n")
        self.follow("drigs run", "evaluated weights")

    @page
    def test_datasets(self):
        ann = self.ann
        ann.write({"labels/all.csv": "first", "train.py": "import sys; print('read', open(sys.argv[2] + '/all.csv').read())"})
        self.follow("drigs dataset create")
        self.follow("drigs run", "read first")
        ann.write({"labels/all.csv": "second"})
        ann.shell("drigs dataset create labels labels --shared; rm -r labels")
        self.follow("drigs dataset download labels")
        self.follow("drigs dataset download ann/", user=self.bob)
        self.assertEqual([self.user.read(it / "all.csv") for it in (ann.dir / "labels", self.bob.dir / "data")], ["second"] * 2)

    @page
    def test_distributed(self):
        """`.ci/extended remote/test_guide` has the real `torchrun`."""
        self.add_wheel("torch", programs={"torchrun": "import os; print('node {PET_NODE_RANK} of {PET_NNODES}'.format(**os.environ))"})
        self.ann.write({"requirements.txt": "torch"})
        self.submit("drigs submit")
        self.follow("drigs logs", "node 0 of 2", "node 1 of 2")

    @page
    def test_environment(self):
        self.open(GUIDE / "environment.md", self.dan)
        self.dan.write({"filter.py": "import os; print(os.environ['SEED'], input())", "in.csv": "a,b\n"})
        self.dan.shell(f"{self.take('export SEED')}\n{self.take('drigs run')}")
        self.assertEqual(self.dan.read("out.csv"), "7 a,b\n")
        self.dan.write({"job.sh": self.take("#!/bin/sh")})
        job = self.dan.submit("job.sh", "first")
        self.assertIn("trained ['first'] gpus 1", self.dan.output(job))
        self.assertEqual(self.user.read("out/model.pt"), f"weights of {job}")
        self.check("drigs inspect train", "time limit 4h")

    @page
    def test_gpus(self):
        self.follow("drigs gpus", "A100")
        for start, gpus, request in ("-G a100:2", 2, "a100"), ("-G 1 --gpu-mem 24G", 1, "24G"), ("-G 1 --gpu-mem 8G", 1, "8G"):
            self.assertIn(f"gpus {gpus}", self.ann.output(self.submit(f"drigs submit --project {start}")))
            self.check("drigs inspect", f"(?i)Resources .*{request}")

    @page
    def test_interactive(self):
        shell = self.terminal("drigs shell")
        shell.expect(r"\$ ")
        self.job = self.ann.json("inspect")["job_id"]
        shell.type("python -m http.server --bind 127.0.0.1 6006\n")
        shell.expect("Serving HTTP")
        self.follow("drigs exec", r"GPU \w")
        self.terminal("drigs port-forward").expect("Forwarding")
        self.check("curl -sS http://127.0.0.1:6006/train.py", "trained")
        ssh = self.terminal("drigs ssh 12")
        ssh.expect(r"\$ ")
        ssh.type("echo job=$DRIGS_JOB_ID; exit\n")
        ssh.expect(f"job={self.job}")
        ssh.wait()
        self.follow("drigs ssh-config")
        self.ann.write({"data/new": "copied"})
        self.follow("rsync")
        self.check("curl -sS http://127.0.0.1:6006/data/new", "copied")
        shell.type("\x03")
        shell.expect(r"(?s)Keyboard interrupt.*\$ ")
        shell.type("exit\n")
        shell.wait()

    @page
    def test_job_metrics(self):
        self.job = self.ann.submit("-G", 1, "--", "sleep", 1)
        self.ann.output(self.job)
        self.follow("drigs inspect", "PEAK MEMORY", "download .* setup .* command .* upload")
        self.follow("drigs usage", "PEAK MEMORY", rf"(?m)^ *{self.job}\b")

    @page
    def test_jobs(self):
        ann, follow = self.ann, self.follow
        # Without `-c`, one of four GPUs gives two of eight threads.
        follow("drigs run --project -G 1 -t", "gpus 1 threads 2")
        follow("drigs run --project -G 1 -c", "gpus 1 threads 4")
        self.check("drigs inspect", "Resources +4 CPUs, 16G")
        ann.write({"train.py": "import os, time; print('variables', [it for it in os.environ if it.startswith('TTY_')])"})
        follow("drigs run --project -G 1 -e", "TTY_COMPATIBLE", "TTY_INTERACTIVE")
        self.submit("drigs submit")
        follow("drigs logs", r"variables \[\]")
        follow("drigs explain", "COMPLETED")
        script = "[ $DRIGS_TASK_ID.$DRIGS_ATTEMPT != 3.1 ] && exec sleep 600"
        self.start_job("-a", "2-3", "--", "sh", "-c", script)
        wait_for("the failure", lambda: ann.json("inspect", self.job)["tasks"]["failed"])
        follow("drigs jobs", rf"\b{self.job}\b.*RUNNING")
        follow("drigs inspect", "EXIT 1")
        origin, key = self.terminal("drigs dashboard").expect(r"(http://\S+)/#key=(\w+)").groups()
        self.check(f"curl -sSf -H 'drigs-dashboard-key: {key}' {origin}/v1/jobs/{self.job}", '"ann"')
        follow("drigs update")
        self.check(f"drigs inspect {self.job}", "time limit 8h")
        follow("drigs cancel")
        ann.drigs("wait", self.job, check=False)
        follow("drigs requeue")
        ann.wait_for_state(self.job, "RUNNING")
        self.assertEqual([it["status"] for it in ann.json("inspect", self.job)["task_list"]], ["CANCELLED", "RUNNING"])

    @page
    def test_language_models(self):
        self.follow("openssl rand")
        self.check("drigs run --secret RAY_AUTH_TOKEN -- sh -c 'echo length ${#RAY_AUTH_TOKEN}'", "length 64")

    @page
    def test_laptops(self):
        self.follow("drigs run", "trained .* gpus 1", env={"DRIGS_LAPTOP": "1"})

    @page
    def test_models(self):
        self.ann.write({"smol.gguf": ""})
        self.submit("drigs submit --with vllm")
        self.submit("drigs submit -G 1 --model smol")
        self.local_port()
        for model in "Qwen/Qwen3-8B", "smol":
            body = json.dumps({"model": model, "messages": [{"role": "user", "content": "Hello"}]})
            command = f"curl -sS --oauth2-bearer unused --json '{body}' http://127.0.0.1:8080/v1/chat/completions"
            self.check(command, f"{model} read 5 characters")
        self.check(command, '"message":"This port belongs to another user', user=self.bob)

    @page
    def test_notifications(self):
        admin, mails = User(self.admin, "pat", self.admin.env["HOME"]), self.shared / "mails"
        for machine in self.workers:
            machine.shell("ip address add 10.77.0.9 dev lo")
        admin.shell("echo http://127.0.0.1:9000/hook >slack-url; echo smtp://10.77.0.9:2525 >smtp-url")
        smtp = [TOOLS / "bin/python3", ROOT / "tests/remote/smtp_server.py", "2525", mails]
        with self.serving(self.admin, *smtp), self.serving(self.admin, "/usr/bin/python3", "-c", WEBHOOK) as posts:
            for name in "ops", "mail":
                self.follow(f"drigs notify set {name}", user=admin)
                self.addCleanup(admin.drigs, "notify", "delete", name)
            self.follow("drigs notify test", user=admin)
            self.assertIn("ops@example.org", mails.read_text())
            admin.drigs("notify", "test", "ops")
            self.assertIn("text", posts.readline())
            self.ann.write({"train.py": "raise SystemExit(3)"})
            job = self.submit("drigs submit")
            wait_for("Ann's mail", lambda: re.search(rf'"to": \["ann@example.org"\].*Subject: [^\\]*\b{job}\b', mails.read_text()))

    @page
    def test_projects(self):
        ann = self.ann
        ann.write({"requirements.txt": "gradio", "train.py": f"import gradio\n{TRAIN}"})
        self.follow("drigs run --project -G", "trained")

        python = {"bin/python": "", "bin/.python-post-link.sh": LINK_PYTHON}
        packages = {"python-3.11": python, "pip-25": {"pip": ""}, "ffmpeg-7": {"bin/ffmpeg": "#!/bin/sh\necho ffmpeg runs\n"}}
        write_channel(self.shared / "conda/conda-forge", packages)
        ann.write({"environment.yml": self.take("channels", "yaml"), "train.py": "import os, tqdm; os.system('ffmpeg')"})
        self.follow("drigs run --project-file", "ffmpeg runs")

        project = "[project]\nname = 'app'\nversion = '1'\ndependencies = []\noptional-dependencies.cuda = ['cudalib']\n"
        ann.write({"pyproject.toml": project + self.take("[tool.drigs]", "toml"), "train.py": f"import cudalib\n{TRAIN}"})
        self.check("drigs run -- python train.py; drigs inspect", "gpus 1", "time limit 4h")

    @page
    def test_results(self):
        ann, follow = self.ann, self.follow
        append = textwrap.indent(self.take("with open", "python"), "    ")
        scalars = "os.system('python event_writer.py runs 0.25 1 2')"
        ann.write({"event_writer.py": (ROOT / "tests/remote/event_writer.py").read_text(), "train.py": f"import os; {scalars}"})
        self.job = self.submit("drigs submit --project --sweep")
        ann.output(self.job)
        self.assertEqual(follow("drigs results --sort").count("0.25"), 4)
        log = "import os; os.makedirs('logs/0'); open('logs/0/metrics.csv', 'w').write('step,loss\\n1,0.25\\n')"
        ann.write({"train.py": f"{log}; print('step 1: loss 0.125')"})
        sweep, self.job = self.job, int(ann.drigs("submit", "--parsable", "--project", "--", "python", "train.py").stdout)
        ann.output(self.job)
        for example, value in ("drigs update 12 --results-pattern", "0.125"), ("drigs update 12 --results ", "0.25"):
            follow(example)
            wait_for(f"the value {value}", lambda value=value: value in ann.drigs("results", self.job).stdout)
        self.job = sweep
        self.assertEqual(follow("drigs results 12 13").count("0.25"), 5)
        self.assertEqual(self.check(f"drigs results {self.submit('drigs rerun 12.3')}").count("0.01"), 3)

        ann.write({"train.py": f"import json, os, time\nfor step, loss in enumerate([0.5, 0.75]):\n{append}time.sleep(600)"})
        self.job = self.submit("drigs rerun 12 --project")
        wait_for("the curves", lambda: ann.drigs("results", self.job).stdout.count("0.75 ") == 4)
        follow("drigs results 12 --sort-min", r"0\.5 +0\.01 +RUNNING")
        follow("drigs results 12 --sort-min loss --group-by", r"0\.01 +2 +0\.5 ± 0")
        follow("drigs cancel")
        wait_for("the task to end", lambda: ann.json("inspect", self.job)["tasks"]["cancelled"] == 1)
        self.assertEqual(follow("drigs results 12 --curves").count("0.75"), 4)

    @page
    def test_secrets(self):
        prompt = self.terminal("drigs secret set HF_TOKEN")
        prompt.expect("HF_TOKEN")
        prompt.type("hf_0123456789\n")
        prompt.wait()
        self.assertNotIn("hf_0123456789", prompt.shown())
        self.ann.write({"id_ed25519": "key", "train.py": "import os; it = os.environ['HF_TOKEN']; print(it, it[::-1])"})
        self.follow("drigs secret set DEPLOY_KEY")
        self.check("drigs secret list", "DEPLOY_KEY")
        self.assertRegex(self.ann.output(self.submit("drigs submit")), r"\*+ 9876543210_fh")

    @page
    def test_services(self):
        ann = self.ann
        app = f"import gradio, sys, os\nsys.argv += ['--port', os.environ['GRADIO_SERVER_PORT']]\n{SERVER}"
        ann.write({"server.py": SERVER, "app.py": app})
        self.submit("drigs submit --project")
        self.follow("drigs services", r"api .*https://\S+/ann/api/")
        self.local_port()
        self.assertEqual(json.loads(self.follow("curl").splitlines()[-1]), {"path": "/", "arguments": [], "authorization": None})
        self.follow("drigs secret set", input="password")
        self.submit("drigs submit --with jupyterlab")
        self.submit("drigs submit --with gradio")
        wait_for("the services", lambda: [it["ready"] for it in ann.json("services")] == [1, 1, 1])
        self.check("curl -sS http://127.0.0.1:8080/ann/lab/", '"path": "/ann/lab/"', '"--ServerApp.base_url", "/ann/lab"')
        self.check("curl -sS http://127.0.0.1:8080/ann/demo/", '"path": "/"')
        direct = [it.text for it in examples(ROOT / "docs/reference/services.md") if it.language == "sh"]
        self.check("\n".join(direct), '"path": "/"')

    @page
    def test_sharing(self):
        ann, bob = self.ann, self.bob
        self.job = ann.submit("--project", "--artifacts", "out", "--", "python", "train.py", "lr=0.01")
        ann.output(self.job)
        self.follow("drigs jobs --search", rf"(?m)^ *{self.job} ")
        self.follow("drigs jobs -a", rf"{ann.dir.name} .*train.py lr=0.01")
        self.follow("drigs grant")
        bob.write({"shared/requirements.txt": "", "shared/eval.py": f"print(open('inputs/{self.job}/out/model.pt').read())"})
        self.enterContext(unittest.mock.patch.object(bob, "dir", bob.home / "shared"))
        self.follow("drigs cp", user=bob)
        self.assertEqual(self.user.read(bob.dir / "model.pt"), f"weights of {self.job}")
        self.assertIn(f"weights of {self.job}", bob.output(self.submit("drigs submit", user=bob)))
        self.assertIn(f"ask ann to run `drigs update {self.job} --artifacts PATH`", bob.error("cp", f"{self.job}:train.py", "-"))
        self.follow("drigs revoke")
        self.assertIn("private", bob.error("cp", f"{self.job}:out/model.pt", "-"))

        self.start_job("--files", ".", "--artifacts", "out", "--", "sleep", 600)
        self.check("drigs artifacts", "uploads them when it ends")
        ann.drigs("grant", self.job, "bob")
        self.assertIn("can copy its artifacts once it has ended", bob.error("cp", f"{self.job}:train.py", "-"))

    @page
    def test_slurm(self):
        self.open(GUIDE / "slurm.md", self.dan)
        self.dan.write({"train.sbatch": "#!/bin/sh\n#SBATCH -J batch --gres gpu:1 -o log\nsrun python train.py\nsleep 600\n"})
        self.follow("drigs slurm install")
        self.submit("sbatch")
        log = self.dan.dir / "log"
        wait_for("the job's output", lambda: log.exists() and "gpus 1" in log.read_text())
        self.follow("squeue", "batch +dan +R")
        shell = self.terminal("srun")
        shell.expect(r"\$ ")
        shell.type("python train.py; exit\n")
        shell.expect("gpus 1")
        shell.wait()


class CommonTasks(GuideTest):
    """This page changes the cluster, and so has its own."""

    @page
    def test_common_tasks(self):
        ann, follow = self.ann, self.follow
        ann.write({"job.sh": "#!/bin/sh\n#SBATCH -J by-script -c 2\npython train.py\n", "labels/cats.csv": "1"})
        self.job = self.submit("drigs submit --project -G 1 -t")
        follow("drigs logs -f", r"trained \[\] gpus 1")
        follow("drigs cp")
        self.assertEqual(self.user.read("model.pt"), f"weights of {self.job}")
        self.assertIn("threads 4", ann.output(self.submit("drigs submit --project -G 1 -c")))
        self.assertRegex(ann.output(self.submit("drigs submit --project job.sh")), r"(?s)^(?!.*cannot open).*trained")
        follow("drigs submit --dry-run", "by-script")
        self.assertIn("--evaluate", ann.output(self.submit("drigs submit --project -d")))
        self.check(f"drigs inspect {self.submit('drigs rerun')}", "Resources .*1G")
        follow("drigs requeue")
        ann.output(self.job)
        self.assertEqual(ann.json("inspect", self.job)["task_list"][0]["attempt"], 2)

        ann.write({"train.py": "import time; time.sleep(600)"})
        self.job = self.submit("drigs submit --project --hold")
        follow("drigs jobs", rf"\b{self.job} .*HELD")
        follow("drigs jobs --me", "by-script .*COMPLETED")
        follow("drigs explain", "drigs release")
        follow("drigs update 12 --time")
        follow("drigs update 12 --priority")
        self.check(f"drigs inspect {self.job}", "priority 10", "time limit 2h")
        follow("drigs release")
        follow("drigs exec", f"(?m)^{self.job}$")
        held = [it.submit("--hold", "--", "true") for it in (ann, self.bob)]
        follow("drigs cancel -u")
        self.assertEqual([self.admin.state(it) for it in (self.job, *held)], ["RUNNING", "CANCELLED", "PENDING"])
        follow("drigs cancel 12")
        ann.wait_for_state(self.job, "CANCELLED")

        ann.write({"train.py": TRAIN})
        self.job = self.submit("drigs submit --project -a")
        ann.drigs("wait", self.job)
        follow("drigs logs --all", *(f"'--seed', '{it}'" for it in range(10)))
        self.job = self.submit("drigs submit --project --sweep")
        ann.drigs("wait", self.job)
        follow("drigs results", r"0\.01 +8 .*\n.* 0\.1 +9 ")
        self.assertEqual(ann.output(self.submit("drigs submit --project --nodes")).count("trained"), 4)
        shell = self.terminal("drigs shell")
        shell.expect(r"\$ ")
        shell.type("python train.py; exit\n")
        shell.expect("gpus 1")
        shell.wait()
        follow("drigs dataset create")
        follow("drigs run", "cats.csv")
        follow("drigs gpus", "gpu1 .*A100", "gpu2 .*A100")
        top = self.terminal("drigs top")
        top.expect("gpu2")
        top.type("q")
        top.wait()
        self.assertIn("\x1b[?1049l", top.shown(), "the terminal is not restored")
        follow("drigs utilization", "GPU")
        self.admins_tasks()

    def admins_tasks(self):
        self.user = User(self.admin, "pat", self.admin.env["HOME"])
        follow = self.follow
        follow("drigs user create", "drigs login drigs1_")
        gpu3 = self.add_machine("gpu3")
        gpu3.start("join", re.search(r"sudo drigs join (\S+)", follow("drigs cluster invite"))[1])
        follow("drigs worker drain")
        self.check("drigs workers", "gpu2 .*DRAIN")
        follow("drigs worker resume")
        self.assertNotIn("DRAIN", self.check("drigs workers"))
        follow("drigs usage", r"ann +\d")
        follow("drigs quota")
        self.check("drigs quota list", r"cy .*\b4\b")
        follow("drigs events", "WORKER_JOINED", "WORKER_DRAINING", "drain workers: gpu2")
        self.admin.wait_for_roles(gpu1="voter", gpu2="voter", gpu3="voter")
        follow("drigs cluster status", "(?i)leader", gpu3.host)
        follow("drigs cluster backup")
        self.check("test -s cluster.drigs")
        leader = self.admin.json("status")["leader"]
        follow("drigs cluster transfer-leader")
        wait_for("another leader", lambda: self.admin.query("status").get("leader") not in (None, leader))
