"""A job has the directory, code, variables and input of the shell that submitted it. A seed chooses them, and how the job runs."""

import base64
import os
import random
import re
import subprocess
from fnmatch import fnmatchcase

from apptainer_helpers import ApptainerTest, add_apptainer_worker
from drigs_testing import DRIGS, ROOT

PAGE = (ROOT / "docs/reference/job-variables.md").read_text()
SEEDS = range(int(os.environ.get("DRIGS_TEST_CASES", 40)))
PROBE = """\
[ "$DRIGS_ATTEMPT" != "${FAILS_IN-none}" ] || { echo of a failed attempt; exit 1; }
files() { basename "$PWD"; find "$TOP" | sort | while read -r f; do [ -f "$f" ] && md5sum "$f" || echo "$f"; [ -x "$f" ] && echo x; done; }
echo "node has $(files | md5sum)" >&2
[ "${DRIGS_NODE:-0}" = 0 ] || exec cat
base64 </proc/$$/environ | tr -d '\\n'; echo
files
cat
exit $CODE
"""
NAMES = ["a", "train.py", "my data", "é", "-x", ".hidden", "b$c"]
TRAVELLING = ["SEED", "lower_case", "MONKEY", "TOKENIZERS_PARALLELISM", "WANDB_MODE", "OMP_NUM_THREADS", "TZ", "TEMP"]
STAYING = ["HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "CUDA_VISIBLE_DEVICES", "ftp_proxy", "SSH_AUTH_SOCK", "XDG_RUNTIME_DIR", "HF_HOME"]
VALUES = ["7", "", "a,b=c", "two\nlines", " $HOME `x` 'q\" ", "100%25", "é"]


def documented(text):
    return re.findall(r"`([A-Za-z0-9_*]+)(?:=1)?`", text)


def is_listed(name, patterns):
    return any(fnmatchcase(name, it) for it in patterns)


def split_report(stdout):
    first, rest = stdout.split(b"\n", 1)
    return dict(it.split("=", 1) for it in base64.b64decode(first).decode().split("\0") if it), rest


class AsByHand(ApptainerTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        add_apptainer_worker(cls.cluster, as_root=True)
        for worker in cls.cluster.workers:
            worker.shell("iptables -w -F INPUT")

    def test_generated_cases(self):
        for seed in SEEDS:
            with self.subTest(seed=seed):
                self.compare(seed)

    def compare(self, seed):
        rng = random.Random(seed)
        machine = rng.choice(["outside", "laptop", "worker", "shared"])
        uploads = machine in ("outside", "laptop") or rng.random() < 0.4
        nodes = rng.choice([1, 1, 2]) if uploads or machine == "shared" else 1
        in_container, retries, in_subdirectory = uploads and rng.random() < 0.3, rng.random() < 0.25, rng.random() < 0.3

        # What the test sees as the worker's `scratch` is that machine's `/var/tmp`.
        parent = {"worker": self.root.dir / "scratch", "shared": self.shared}.get(machine, self.cluster.cwd)
        top = parent / f"project {seed}"
        here = top / "src" if in_subdirectory else top
        here.mkdir(parents=True)
        (here / "probe.sh").write_text(PROBE)
        for name in rng.sample(NAMES, 4):
            path = rng.choice([top, here]) / name
            kind = rng.choice(["file", "program", "empty", "directory"])
            if kind in ("empty", "directory"):
                path.mkdir()
                path /= "inner"
            if kind != "empty":
                path.write_bytes(rng.randbytes(rng.choice([0, 9, 200_000])))
                path.chmod(0o755 if kind == "program" else 0o644)

        env = {name: rng.choice(VALUES) for name in rng.sample(TRAVELLING, 4) + rng.sample(STAYING, 3)}
        env |= {"TOP": ".." if in_subdirectory else ".", "CODE": str(rng.choice([0, 0, 3] if nodes == 1 and not retries else [0]))}
        env |= {"FAILS_IN": "1"} if retries else {}
        env |= {"DRIGS_LAPTOP": "1"} if machine == "laptop" else {}
        flags = ["--files", env["TOP"]] * uploads + ["--container", self.small] * in_container + ["--retry", 1] * retries + ["-N", nodes]
        start, data = ["sh", "-c", 'cd "$0" && exec "$@"', here], rng.randbytes(rng.choice([0, 5, 70_000, 3_000_000]))
        if machine == "worker":
            start = [*self.root.prefix, *start[:-1], f"/var/tmp/{here.relative_to(parent)}"]
        source = self.cluster.dir / "input"
        source.write_bytes(data)
        from_file = rng.random() < 0.5

        def run(*command):
            with source.open("rb") as file:
                given = {"stdin": file} if from_file else {"input": data}
                return self.cluster.run(*start, *command, "sh", "probe.sh", env=env, text=False, check=False, **given)

        by_hand, job = run(), run(DRIGS, "run", *flags, "--")
        case = f"{machine} {flags} {env}: {job.stderr.decode()}"
        self.assertEqual(job.returncode, by_hand.returncode, case)
        (own, expected), (got, printed) = split_report(by_hand.stdout), split_report(job.stdout)
        self.assertTrue(printed == expected, f"{case}\n{printed[:600]}\n{expected[:600]}")
        self.assertEqual(job.stderr.count(by_hand.stderr), nodes, case)

        self.assertEqual({it: got.get(it) for it in TRAVELLING if it in own}, {it: own[it] for it in TRAVELLING if it in own}, case)
        section = PAGE.split("## Your shell's variables")[1].split("`--dry-run`")[0]
        may_stay = [*documented(section), *(f"*_{it}*" for it in ("TOKEN", "KEY", "SECRET", "PASSWORD")), "OLDPWD"]
        may_stay = [it for it in may_stay if it != "LANG" or in_container]
        self.assertEqual([it for it in own if got.get(it) != own[it] and not is_listed(it, may_stay)], [], case)
        self.assertEqual([it for it in STAYING[:2] + STAYING[3:6] if it in got and got[it] == own.get(it)], [], case)
        pages = [PAGE, *((ROOT / f"docs/reference/{it}.md").read_text() for it in ("caches", "launchers"))]
        may_come = documented("".join(pages)) + ["APPTAINER*", "SINGULARITY*", "PS1", "PROMPT_COMMAND"] * in_container
        self.assertEqual([it for it in got if it not in own and not is_listed(it, may_come)], [], case)

    def test_the_lists_of_rust_python_and_the_manual_agree(self):
        rust = (ROOT / "src/core/model/jobs/exports.rs").read_text()
        lists = {name: text.replace("\\", " ").split() for name, text in re.findall(r'const (\w+): &str = "(.*?)";', rust, re.S)}
        for name in ("MACHINE", "PATHS", "CREDENTIAL_WORDS"):
            code = f"from drigs import exports; print(exports.{name})"
            self.assertEqual(subprocess.check_output(["python3", "-Bc", code], cwd=ROOT / "python", text=True).split(), lists[name])
            self.assertLessEqual(set(lists[name]), set(documented(PAGE)))
        self.assertLessEqual(set(lists["FOR_BUILDS"]), set(documented((ROOT / "docs/reference/caches.md").read_text())))
