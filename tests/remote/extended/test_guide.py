"""The guide's examples that need large packages, in a lab from `drigs init`. tests/manual/test_guide.py runs the others."""

import json
import subprocess

from drigs_testing import ROOT, VENV, wait_for
from drigs_testing.guide import GUIDE, SERVER, GuideTest, examples

CLIENT = """
import json, openai
client = openai.OpenAI(base_url="http://127.0.0.1:8080/v1", api_key="unused")
def ask(text, model="chat", client=client, **options):
    return client.chat.completions.create(model=model, messages=[{"role": "user", "content": text}], **options)
"""
ALL_REDUCE = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.tensor(dist.get_rank())
dist.all_reduce(total)
os.write(1, f"sum {total.item()} on {os.environ['DRIGS_WORKER_ID']}\\n".encode())
"""
# Prints a marker while the second of three epochs is in progress.
LIGHTNING = """
import lightning, os, time, torch
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch, index):
        time.sleep(0.2)
        if (self.current_epoch, index) == (1, 3):
            os.write(1, b"HALFWAY")
        loss = self.layer(batch).square().mean()
        self.log("my_loss", loss, prog_bar=True)
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
lightning.Trainer(max_epochs=3, accelerator="cpu", logger=False).fit(Model(), torch.utils.data.DataLoader(torch.ones(4, 1)))
"""
# The first attempt fails after the save at the end of its training.
TRANSFORMERS = """
import os, torch
from transformers import Trainer, TrainingArguments
class Model(torch.nn.Linear):
    def forward(self, x):
        print("a step in attempt", os.environ["DRIGS_ATTEMPT"])
        return {"loss": super().forward(x).square().mean()}
model, data = Model(1, 1), [{"x": torch.ones(1)}] * 8
%s
print("ended at step", trainer.state.global_step, "in attempt", os.environ["DRIGS_ATTEMPT"])
raise SystemExit(os.environ["DRIGS_ATTEMPT"] == "1")
"""


class RealPackages(GuideTest):
    """The wheel `installed` only links to the packages that `.ci/extended` has installed."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        version = subprocess.check_output(["/usr/bin/python3", "-c", "import sysconfig; print(sysconfig.get_python_version())"], text=True)
        packages = VENV / f"lib/python{version.strip()}/site-packages"
        assert packages.exists(), f"{VENV} must have the version of /usr/bin/python3"
        for machine in *cls.workers, cls.laptop:
            machine.shell(f"mkdir /run/packages; mount --bind {packages} /run/packages")
        cls.add_wheel("installed", {"installed.pth": "/run/packages\n"}, {"torchrun": "from torch.distributed.run import main; main()"})
        cls.add_wheel("vllm", programs={"vllm": SERVER})

    def python(self, code, **env):
        return self.ann.run("python", "-c", code, env={"PYTHONPATH": "/run/packages", **env}).stdout

    def serve_models(self, *flags):
        """Starts the model `chat`, and takes the one step of the guide."""
        self.open(GUIDE / "models.md")
        self.ann.write({"server.py": SERVER, "chat.py": (ROOT / "deploy/notebook/chat.py").read_text()})
        job = self.ann.submit("--model", "chat", "--sleep-after", "1h", "--files", ".", *flags, "--", "python", "server.py")
        self.terminal("drigs services").expect("Ctrl-C")
        return job

    def test_the_openai_client_calls_a_model(self):
        self.serve_models()
        self.submit("drigs submit --with vllm")
        self.assertEqual(self.python(self.take("import openai", "python")), "Qwen/Qwen3-8B read 5 characters\n")
        reference = examples(ROOT / "docs/reference/services.md")
        exports = [it.text for it in reference if it.text.startswith("export")]
        self.ann.write({"direct.py": next(it.text for it in reference if it.language == "python")})
        self.check("\n".join([*exports, "PYTHONPATH=/run/packages python direct.py"]), "'Qwen/Qwen3-8B'", "'chat'")

    def test_usual_settings_of_the_client(self):
        """openai/openai-python#961: the client needs some key. promptfoo/promptfoo#160: `localhost` meant ::1.
        skye-harris/hass_local_openai_llm#15: the URL lacked /v1."""
        self.serve_models()
        code = """
for url, key in ("http://localhost:8080/v1", "x"), ("http://127.0.0.1:8080/v1/", "sk-for-another-provider"):
    print(ask("x" * 5_000_000, client=openai.OpenAI(base_url=url, api_key=key, max_retries=0)).choices[0].message.content)
try:
    ask("Hello", client=client.with_options(base_url="http://127.0.0.1:8080"))
except openai.NotFoundError as error:
    print(error)
"""
        self.assertRegex(self.python(CLIENT + code), r"(chat read 5000000 characters\n){2}.*/chat/completions.*drigs services")

    def test_the_advice_about_proxies(self):
        """openai/openai-python#3044, gpustack/gpustack#956: the client sent its local requests to a proxy."""
        self.serve_models()
        code = CLIENT + "try: print(ask('Hello').choices[0].message.content)\nexcept openai.APIConnectionError: print('no connection')"
        proxy = {"http_proxy": "http://127.0.0.1:3128"}
        self.assertEqual(self.python(code, **proxy), "no connection\n")
        self.assertEqual(self.python(code, **proxy, no_proxy="127.0.0.1"), "chat read 5 characters\n")

    def test_a_client_that_leaves_ends_its_request(self):
        """n8n-io/n8n#38408: a stream was buffered. BerriAI/litellm#30245, jonigl/ollama-mcp-bridge#91: the model went on
        generating for a client that had left, with and without streaming."""
        job = self.serve_models()
        code = """
with ask("hang", stream=True) as stream:
    print(next(stream).choices[0].delta.content)
try:
    ask("hang", client=client.with_options(timeout=1, max_retries=0))
except openai.APITimeoutError:
    print("timed out")
"""
        self.assertEqual(self.python(CLIENT + code), "first\ntimed out\n")
        wait_for("both requests to end", lambda: self.ann.drigs("logs", job).stdout.count("the client has left") == 2)

    def test_a_cut_stream_is_an_error_and_the_next_request_works(self):
        """openai/openai-python#2065: an incomplete chunked response."""
        self.serve_models()
        code = """
try:
    list(ask("crash", stream=True))
except Exception as error:
    print(error.__cause__ or error)
print(len(list(ask("Hello", stream=True, client=client.with_options(max_retries=0)))))
"""
        self.assertRegex(self.python(CLIENT + code), r"incomplete chunked read.*\n2\n")

    def test_a_model_that_cannot_wake_is_asked_once(self):
        self.serve_models()
        self.ann.submit("--model", "deaf", "--sleep-after", "1h", "--wake-timeout", "1s", "--", "sleep", 600)
        code = """
import subprocess
command = ["drigs", "submit", "--model", "crashing", "--sleep-after", "1h", "--", "sh", "-c", "sleep 3; exit 1"]
subprocess.run(command, check=True, capture_output=True)
for model in "crashing", "deaf":
    try:
        ask("Hello", model)
    except openai.APIStatusError as error:
        print(json.dumps([error.status_code, error.request.headers["x-stainless-retry-count"], error.message]))
"""
        crashing, deaf = map(json.loads, self.python(CLIENT + code).splitlines())
        self.assertEqual([crashing[:2], deaf[:2]], [[503, "0"], [503, "0"]])
        self.assertIn("drigs logs", crashing[2])

    def test_the_chat_program_gives_up_on_a_silent_reply_but_waits_for_a_start(self):
        self.serve_models("--setup", "sleep 8")
        chat = "PYTHONPATH=/run/packages python chat.py --timeout 1 http://127.0.0.1:8080/v1"
        self.check(chat, r"(?s)first\nfirst.*timed out.*no reply", input="Hello\nhang\n", check=False)

    def test_torchrun_trains_on_two_nodes(self):
        self.open(GUIDE / "distributed.md")
        self.ann.write({"requirements.txt": "installed", "train.py": ALL_REDUCE})
        self.submit("drigs submit")
        output = self.follow("drigs logs", timeout=900)
        self.assertEqual([output.count(f"sum 28 on {it}") for it in ("gpu1", "gpu2")], [4, 4], output)

    def test_lightnings_rich_bar_is_drawn_only_with_the_variables(self):
        self.open(GUIDE / "jobs.md")
        self.ann.write({"requirements.txt": "installed", "train.py": LIGHTNING})
        plain, drawn = (self.follow(f"drigs run --project -G 1 {it}", "HALFWAY", timeout=900) for it in ("-t", "-e"))
        self.assertNotIn("my_loss", plain.partition("HALFWAY")[0])
        self.assertIn("my_loss", drawn.partition("HALFWAY")[0])

    def test_transformers_resumes_from_a_synced_checkpoint(self):
        self.open(GUIDE / "checkpoints.md")
        self.ann.write({"requirements.txt": "installed", "train.py": TRANSFORMERS % self.take("trainer", "python")})
        output = self.check("drigs run --project --checkpoint-sync --retry 1 -- python train.py", timeout=900)
        self.assertIn("ended at step 3 in attempt 2", output)
        self.assertEqual([output.count(f"a step in attempt {it}") for it in (1, 2)], [3, 0])
