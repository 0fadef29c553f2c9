"""What scripts and coding agents rely on: JSON for every outcome, names of jobs, downloads of datasets, and the skill file."""

import importlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

from drigs_testing import DRIGS, ROOT, TIMEOUT, TOOLS, Lab, wait_for

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")

# A command line for each command, and the `reason` of its error. `ok` is success, and `data` is success with the user's data on stdout.
# DONE is a finished job with the artifact `out`, and HELD is a held job. Commands that would disturb the cluster get a wrong argument.
CASES = """
artifacts DONE: ok; cancel 999999: NOT_FOUND; cancel --name no-such: ok; cancel DONE: CONFLICT; cp DONE:out copy: ok; cp DONE:out -: data
cp DONE:no-such -: NOT_FOUND; cluster add 9 no-port: INVALID; cluster backup backup.drigs: ok; cluster inspect-backup backup.drigs: ok
cluster certificates --dir tls --hosts a: ok; cluster choose no-such: NOT_FOUND; cluster invite: NOT_FOUND; cluster machines: NOT_FOUND
cluster ca: FAILED; cluster set-aside list: NOT_FOUND; cluster set-aside delete a b: NOT_FOUND; cluster http-port 8100: NOT_FOUND
cluster move 9 no-port: INVALID; cluster recover --data-dir no-such: CONFLICT; cluster remove 9: CONFLICT; cluster replace 9 x: INVALID
cluster reset-time: INVALID; cluster restore --data-dir new --id 1 --peers 1=127.0.0.1:1 no-such: CONFLICT; cluster status: ok
cluster transfer-leader --to 9: INVALID; cluster upgrade no-such: INVALID; completions bash: data; dashboard --port x: INVALID
dataset create set out: ok; dataset list: ok; dataset download set: ok; dataset delete set: ok; doctor --data-dir: INVALID; events: ok
exec DONE -- true: FAILED; explain HELD: ok; gpus: ok; grant DONE --everyone: ok; revoke DONE: ok; help: data; hold HELD: ok
inspect DONE: ok; jobs: ok; jobs 999999: NOT_FOUND; login nonsense: INVALID; logs DONE: data; logs 999999: NOT_FOUND; man pages: ok
notify list: ok; notify delete no-such: NOT_FOUND; notify set hook: INVALID; notify test no-such: NOT_FOUND; policy: ok
policy set fifo: ok; port-forward DONE 0:80: FAILED; python-upload: INVALID; queue set a: ok; queue list: ok; queue delete a: ok
quota list: ok; quota set eve --max-gpus 1: ok; release 999999: NOT_FOUND; requeue 999999: NOT_FOUND; rerun DONE --dry-run: ok
reservation create r: INVALID; reservation delete r: NOT_FOUND; reservation list: ok
results DONE: ok; run -- echo text: data; run -p no-such -- true: INVALID; run --dry-run -- true: ok; scp-names-home: INVALID
secret list: ok; secret set 1: INVALID; secret delete NO_SUCH: NOT_FOUND; secret reset-key --no-such: INVALID; services: ok; settings: ok
settings set --cuda-check true: ok; share: ok; shell: INVALID; simulate no-such: INVALID; skill: ok; slurm install bin: ok
ssh no-such: NOT_FOUND; ssh-config: data; ssh-config --install: ok; ssh-proxy: INVALID; status: ok; storage collect: ok
storage delete HELD: CONFLICT; storage settings: ok; storage status: ok; storage usage: ok; submit --hold --key k -- true: ok
submit --hold --key k -- false: KEY_REUSED; submit --strict -c 64 -- true: INFEASIBLE; token list: ok
token create --name t --user eve: ok; token delete t: ok; top: INVALID; update HELD --time 1h: ok; usage: ok; usage --export trace: ok
user create eve: ok; user list: ok; user delete eve --yes: ok; utilization: ok; wait DONE: ok; wait HELD --timeout 1s: WAIT_TIMEOUT
whoami: ok; worker list: ok; workers: ok; worker delete no-such --yes: NOT_FOUND; worker drain no-such: NOT_FOUND
worker maintain no-such: NOT_FOUND; worker resume no-such: NOT_FOUND; jobs --token wrong: DENIED
jobs -H 127.0.0.1:1 --deadline 1ms: UNAVAILABLE; job delete 1: INVALID; dataset: INVALID
"""
# These run a daemon or set up a machine, and have no output formats.
WITHOUT_FORMATS = ("controller", "init", "join", "lab", "leave", "machine", "server", "worker stop-all", "worker sweep")
TRAIN = """import argparse, json, os, pathlib, time
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
parser.add_argument("--epochs", type=int, default=3)
args = parser.parse_args()
saved = pathlib.Path("state")
first = int(saved.read_text()) if saved.exists() else 0
for step in range(first, args.epochs):
    with open(os.environ["DRIGS_RESULTS_FILE"], "a") as file:
        print(json.dumps({"step": step, "loss": abs(args.lr - 0.1) + 1e-05}), file=file)
    print("step", step, flush=True)
saved.write_text(str(args.epochs))
os.makedirs("out", exist_ok=True)
pathlib.Path("out/weights").write_text(f"{args.lr} from {first} to {args.epochs}")
time.sleep(600 if args.lr > 1 else 0)
"""


class Scripting(unittest.TestCase):
    lab: Lab
    ann: str
    bob: str

    @classmethod
    def setUpClass(cls) -> None:
        home = cls.enterClassContext(tempfile.TemporaryDirectory(prefix="drigs-home-"))
        path = f"{DRIGS.parent}:{TOOLS}/conda/bin:{os.environ['PATH']}"
        assert shutil.which("uv", path=path), "cannot find uv; run .ci/tools"
        Path(home, "uv.toml").write_text("offline = true\nno-index = true\n")
        env = {"PATH": path, "HOME": home, "DRIGS_RUN_AS": "agent"}
        flags = ["--controllers", "1", "--workers", "1", "--cpus", "8", "--gpus", "simulated:4xT4"]
        cls.lab = cls.enterClassContext(Lab(*flags, env=env, directory=Path(home, "lab")))
        cls.ann, cls.bob = cls.lab.token("ann"), cls.lab.token("bob")

    def setUp(self) -> None:
        self.dir = self.lab.cwd = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="drigs-client-")))
        self.addCleanup(setattr, self.lab, "cwd", None)
        self.enterContext(mock.patch.dict(self.lab.env, DRIGS_TOKEN=self.ann))
        # With an upload, a job gets a directory of its own.
        (self.dir / "code").touch()

    def outcome(self, *args: object, **options: Any) -> tuple[int, Any]:
        done = self.lab.drigs("-o", "json", *args, check=False, **options)
        return done.returncode, json.loads(done.stdout)

    def reason(self, *args: object, **options: Any) -> str:
        code, printed = self.outcome(*args, **options)
        self.assertEqual(printed["error"]["exit_code"], code)
        return str(printed["error"]["reason"])

    def held(self, name: str, *flags: str, **options: Any) -> int:
        return int(self.lab.submit("--hold", "-J", name, *flags, "--", "true", **options))

    def produce(self, script: str, *flags: str) -> int:
        return int(self.lab.submit("--wait", "--files", "code", "--artifacts", "out", *flags, "--", "sh", "-ec", script))

    def commands(self) -> set[str]:
        """Returns every command without subcommands, including hidden ones. The completion script has the parser's whole tree."""
        paths = {"drigs": ""}
        for parent, word, child in re.findall(r'(\w+),([\w-]+)\)\n +cmd="(\w+)"', self.lab.drigs("completions", "bash").stdout):
            # Aliases have the identifier of their command.
            if child.endswith("__subcmd__" + word.replace("-", "__subcmd__")):
                paths[f"{child} {word}" if child in paths else child] = f"{paths[parent]} {word}".strip()
        return {it for it in paths.values() if it and not any(other.startswith(f"{it} ") for other in paths.values())}

    def test_every_command_prints_one_json_document(self) -> None:
        """Others printed nothing for an error (openclaw/openclaw#132347, opentdf/otdfctl#382), printed text (agentclash/agentclash#425,
        RakuenSoftware/aimee#2061, uselagoon/lagoon-cli#439), or added text to the JSON (hookdeck/hookdeck-cli#394)."""
        self.lab.env["DRIGS_TOKEN"] = self.lab.secret
        (self.dir / "out").write_text("text\n")
        jobs = {"DONE": self.produce("echo text | tee out"), "HELD": self.held("held")}
        cases = [it.strip().rsplit(": ", 1) for it in re.split("[;\n]", CASES.strip())]
        for line, expected in cases:
            with self.subTest(line):
                words = shlex.split(re.sub("DONE|HELD", lambda it: str(jobs[it[0]]), line))
                if expected == "data":
                    self.assertEqual(self.lab.drigs("-o", "json", *words).stdout, self.lab.drigs(*words).stdout)
                elif expected == "ok":
                    self.assertNotIn("error", self.lab.json(*words))
                else:
                    self.assertEqual(self.reason(*words), expected)
        commands = {it for it in self.commands() if not f"{it} ".startswith(tuple(f"{name} " for name in WITHOUT_FORMATS))}
        self.assertLessEqual({"queue set", "cluster add", "inspect"}, commands)
        self.assertEqual({it for it in commands if not any(f"{line} ".startswith(f"{it} ") for line, _ in cases)}, set())

    def test_usage_errors_are_json(self) -> None:
        """n1byn1kt/apitap#79, ChronoAIProject/NyxID#596, pnp/cli-microsoft365#2429: errors of the parser stayed text."""
        lines = [f"{it} --no-such -o json" for it in self.commands() - {"ssh"}]
        lines += [f"jobs --no-such {it}" for it in ("-ojson", "-o=json", "--output json", "--output=json", "-ao json")]
        for line in [*lines, "-o json", "no-such -o json"]:
            done = self.lab.drigs(*line.split(), check=False)
            self.assertEqual((done.returncode, json.loads(done.stdout)["error"]["reason"]), (2, "INVALID"), line)
        self.assertEqual(self.lab.drigs("submit", "--no-such", "--", "tool", "-o", "json", check=False).stdout, "")
        (self.dir / "config.yaml").write_text("output: json\n")
        for words in ["jobs", "--no-such"], ["inspect", "999999"]:
            self.assertIn("error", json.loads(self.lab.drigs(*words, env={"DRIGS_CONFIG": "config.yaml"}, check=False).stdout))

    def test_the_outcomes_of_waiting_differ(self) -> None:
        held = self.held("slow")
        code, printed = self.outcome("wait", held, "--timeout", "1s")
        self.assertEqual((code, printed["error"]["reason"], printed["jobs"][0]["status"]), (1, "WAIT_TIMEOUT", "PENDING"))
        self.lab.drigs("cancel", held)
        code, printed = self.outcome("wait", held)
        self.assertEqual((code, printed[0]["status"]), (1, "CANCELLED"))
        code, printed = self.outcome("submit", "--wait", "--", "sh", "-c", "exit 3")
        self.assertEqual((code, printed["status"], printed["error"]["reason"], printed["tasks"]), (3, "FAILED", "JOB_FAILED", 1))
        (self.dir / "two.yaml").write_text("execution: {entrypoint: 'true'}\n---\nexecution: {entrypoint: 'false'}\n")
        code, printed = self.outcome("submit", "--wait", "two.yaml")
        self.assertEqual((code, [it["status"] for it in printed]), (1, ["COMPLETED", "FAILED"]))

        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        waiting = self.lab.spawn(DRIGS, "submit", "-o", "json", "--wait", "--hold", "--", "true", **pipes)
        job = int(waiting.stderr.readline().removeprefix("submitted job "))
        waiting.send_signal(signal.SIGTERM)
        printed = json.loads(waiting.communicate(timeout=TIMEOUT)[0])
        self.assertEqual((waiting.returncode, printed["job_id"], printed["error"]["reason"]), (143, job, "INTERRUPTED"))

    def test_data_and_streams_stay_intact(self) -> None:
        job = self.lab.submit("-J", "Sleeper", "--", "sleep", "600")
        for command, reason in ((["run"], "JOB_FAILED"), (["exec", "Sleeper"], "COMMAND_FAILED")):
            done = self.lab.drigs("-o", "json", *command, "--", "sh", "-c", "printf data; exit 3", check=False)
            self.assertEqual((done.returncode, done.stdout), (3, "data"))
            self.assertEqual(json.loads(done.stderr.splitlines()[-1])["error"]["reason"], reason)
        for words in ["jobs", job, "--watch"], ["port-forward", "Sleeper", "0:80"]:
            stream = self.lab.spawn(DRIGS, "-o", "json", *map(str, words), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            self.assertEqual(stream.stdout.readline(), "[\n")
            stream.kill()
        self.lab.drigs("cancel", "Sleeper")

    def test_a_name_changes_only_the_one_job_that_it_can_mean(self) -> None:
        """gnikonorov/gowork#12: the job of another user with the same name was deleted too."""
        old, new, foreign = (self.held("twin"), self.held("twin"), self.held("twin", token=self.bob))
        other, array, dotted = (self.held("other"), self.held("lr0", "-a", "0-2"), self.held("lr0.1"))
        changes = [
            "cancel other {}",
            "hold {}",
            "release {}",
            "requeue {}",
            "update {} --priority 3",
            "storage delete {}",
            "exec {} true",
            "ssh {}",
        ]
        for line in changes:
            for name in "twin", "lr0.1":
                self.assertEqual(self.reason(*line.format(name).split()), "AMBIGUOUS_NAME", line)
            self.assertEqual(self.reason(*line.format("twi").split()), "NOT_FOUND", line)
        self.assertEqual(self.reason("cancel", "twin", token=self.lab.secret), "NOT_FOUND")
        # The name still means the newest job, so it must not reach the older one.
        self.lab.drigs("cancel", new)
        self.assertEqual(self.reason("cancel", "twin"), "AMBIGUOUS_NAME")
        self.assertEqual({self.lab.state(it) for it in (old, foreign, other, array, dotted)}, {"PENDING"})

        self.lab.drigs("cancel", old)
        newest = self.held("twin")
        for line in ("update twin -d afterany:other", "hold twin", "release twin", "cancel twin"):
            self.assertEqual([it["id"] for it in self.lab.json(*line.split())], [str(newest)], line)
        self.assertEqual(self.lab.json("inspect", newest)["spec"]["dependencies"][0]["job"], other)
        self.assertEqual(self.reason("requeue", "twin"), "AMBIGUOUS_NAME")
        self.assertEqual(self.lab.json("cancel", "lr0.2"), [{"done": "cancelled", "id": f"{array}.2"}])
        self.assertEqual(self.lab.state(foreign), "PENDING")

    def test_inputs_and_dependencies_take_names(self) -> None:
        self.produce("echo old >out", "-J", "prep")
        job = self.produce("mkdir out; echo new >out/a; echo er >out/b", "-J", "prep")
        flags = ["--input", "prep:out/a", "--input", "prep:out/b", "--input", "prep=data", "-d", "afterany:prep"]
        done = self.lab.drigs("run", *flags, "--", "cat", "inputs/prep/out/a", "inputs/prep/out/b", "data/out/a")
        self.assertEqual((done.stdout, done.stderr.count(f"using job {job} (prep)")), ("new\ner\nnew\n", 1))
        document = "inputs: [prep]\ndepends_on: afterany:prep\nexecution: {entrypoint: cat inputs/prep/out/a}\n"
        (self.dir / "one.yaml").write_text(document)
        self.assertEqual(self.lab.drigs("run", "one.yaml").stdout, "new\n")
        (self.dir / "job.sh").write_text("#!/bin/sh\n#DRIGS --input prep:out/b -d afterok:prep\ncat inputs/prep/out/b\n")
        self.assertEqual(self.lab.drigs("run", "job.sh").stdout, "er\n")
        (self.dir / "two.yaml").write_text("name: prep\nexecution: {entrypoint: 'true'}\n---\n" + document)
        self.assertEqual(self.reason("submit", "two.yaml"), "INVALID")
        self.assertEqual(self.reason("submit", "--input", "prep", "--", "true", token=self.bob), "INVALID")

    def test_the_programs_error_leads_a_failure_even_after_a_long_report(self) -> None:
        job = self.lab.submit("--", "sh", "-c", "python3 -c '{}[3]'; seq 2000; exit 1")
        self.assertIn(f"job {job} FAILED: EXIT 1 (KeyError: 3)", self.lab.drigs("wait", job, check=False).stderr)
        self.assertNotIn("KeyError", self.lab.drigs("wait", job, check=False, token=self.bob).stderr)
        self.assertIn("private", self.lab.drigs("explain", job, token=self.bob).stdout)

    def test_files_of_an_earlier_attempt_cause_a_warning(self) -> None:
        job = self.produce("mkdir out; echo x >out/$DRIGS_ATTEMPT; [ $DRIGS_ATTEMPT = 2 ]", "--retry", "1")
        for line in ("cp {}:out .", "artifacts {}", "submit --input {} -- true", "dataset create retried --from-job {}"):
            self.assertIn(f"attempt 1 of job {job} stored other artifacts", self.lab.drigs(*line.format(job).split()).stderr, line)

    def test_a_download_has_what_the_owner_shared_and_nothing_else(self) -> None:
        def download(name: str, token: str) -> dict[str, str]:
            path = Path(self.lab.json("dataset", "download", name, tempfile.mkdtemp(dir=self.dir), token=token)["path"])
            client(token).download_dataset(name, copy := tempfile.mkdtemp(dir=self.dir))
            self.assertEqual(contents(Path(copy)), contents(path))
            return contents(path)

        def contents(path: Path) -> dict[str, str]:
            return {str(it.relative_to(path)): it.read_text() for it in path.rglob("*") if it.is_file()}

        def client(token: str) -> Any:
            return drigs.Client(self.lab.url, token)

        self.produce("mkdir -p out/a; echo rows >out/a/rows; echo secret >out/key; ln -s a/rows out/link", "-J", "maker")
        everything = {"a/rows": "rows\n", "key": "secret\n", "link": "rows\n"}
        self.lab.drigs("dataset", "create", "part", "--from-job", "maker:out/a", "--shared")
        self.lab.drigs("dataset", "create", "file", "--from-job", "maker:out/key")
        self.assertEqual([download(it, self.ann) for it in ("part", "file")], [{"rows": "rows\n"}, {"key": "secret\n"}])
        for name in "ann/part", "ann/file":
            self.assertIn("private", self.lab.error("dataset", "download", name, token=self.bob))
            with self.assertRaisesRegex(drigs.DrigsError, "private"):
                client(self.bob).download_dataset(name, self.dir)
        self.assertEqual(self.reason("dataset", "download", "part", token=self.bob), "NOT_FOUND")

        self.lab.drigs("dataset", "create", "all", "--from-job", "maker:out", "--shared")
        (self.dir / "large").write_text(large := os.urandom(1 << 20).hex())
        self.lab.drigs("dataset", "create", "all", "large", "--shared")
        self.lab.drigs("dataset", "create", "all", "--command", "true")
        self.assertEqual([download(it, self.bob) for it in ("ann/all@1", "ann/all")], [everything, {"large": large}])
        self.assertIn("only workers have", self.lab.error("dataset", "download", "all"))
        with self.assertRaisesRegex(drigs.Conflict, "only workers have"):
            client(self.ann).download_dataset("all", self.dir)
        self.lab.drigs("dataset", "download", "all@1")
        self.assertEqual(sorted(os.listdir(self.dir / "all")), ["a", "key", "link"])

    def test_what_is_hidden_is_called_private(self) -> None:
        job = self.produce("""echo '{"loss": 0.25}' | tee out >$DRIGS_RESULTS_FILE""", "--sweep", "lr=1,2")
        self.assertIn("Parameters   lr=2\nResults      loss=0.25\n", self.lab.drigs("inspect", f"{job}.1").stdout)
        for line in (
            "inspect {}",
            "inspect {}.1",
            "logs {}",
            "logs --all {}",
            "artifacts {}",
            "cp {}:out .",
            "dataset create x --from-job {}.1",
        ):
            done = self.lab.drigs(*line.format(job).split(), token=self.bob, check=False)
            self.assertIn("private", done.stdout + done.stderr, line)
        self.assertTrue(self.lab.json("inspect", f"{job}.1", token=self.bob)["private"])
        self.lab.drigs("grant", job, "bob")
        self.assertIn("loss=0.25", self.lab.drigs("inspect", f"{job}.1", token=self.bob).stdout)
        self.assertIn("code is private", self.lab.error("cp", "--from", "code", f"{job}:", "code", token=self.bob))

    def test_each_command_of_the_skill_works(self) -> None:
        skill = self.lab.drigs("skill").stdout
        installed = Path(self.lab.json("skill", "--install")["path"])
        self.assertEqual((installed, installed.read_text()), (Path(self.lab.env["HOME"], ".agents/skills/drigs/SKILL.md"), skill))
        self.assertRegex(skill, r"\A---\nname: drigs\ndescription: [^\n:]{1,1024}\n---\n")
        (self.dir / "train.py").write_text(TRAIN)
        (self.dir / "requirements.txt").touch()
        job, printed = 0, {}
        for line in "".join(re.findall(r"```sh\n(.*?)```", skill, re.S)).replace("\\\n", "").splitlines():
            verb = "curves" if "--curves" in line else line.split()[1]
            # The diverging task runs until it is cancelled, so the first wait times out. That need not take a minute.
            is_early = verb == "wait" and "cancel" not in printed
            line = line.replace("JOB", str(job)).replace("1m", "1s" if is_early else "1m")
            if verb == "results":
                wait_for("live results", lambda job=job: all(it.get("results") for it in self.lab.json("results", job)))
            done = self.lab.run("bash", "-c", line, check=verb != "wait")
            printed[verb] = json.loads(done.stdout) if "-o json" in line else done.stdout
            if verb == "wait":
                state = printed[verb]["error"]["reason"] if is_early else printed[verb][0]["status"]
                self.assertEqual(state, "WAIT_TIMEOUT" if is_early else "COMPLETED" if "rerun" in printed else "CANCELLED")
            if verb in ("submit", "rerun"):
                job = printed[verb]["job_id"]
        self.assertEqual([it["parameters"]["lr"] for it in printed["results"]], ["0.1", "0.01", "10"])
        self.assertEqual(printed["results"][0]["numbers"]["loss"], 1e-05)
        self.assertTrue(printed["curves"])
        self.assertIn("step 0", printed["logs"])
        self.assertEqual([it["job_id"] for it in printed["jobs"]], [printed["submit"]["job_id"]])
        self.assertEqual((self.dir / "best/weights").read_text(), "0.1 from 3 to 20")
