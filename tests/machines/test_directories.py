"""A job without an upload runs in its submitter's own directory, with the variables by which that shell finds software and data."""

import json
import subprocess
import tempfile
from pathlib import Path

from drigs_testing import wait_for
from drigs_testing.machines import PATH, MachinesTest

CLIENT = Path(__file__).resolve().parents[2] / "python/drigs"


class Directories(MachinesTest):
    def setUp(self):
        super().setUp()
        self.a, self.b = (self.network.add(name) for name in "ab")
        self.a.init()
        self.line = self.a.invite("--worker-only")
        self.b.start("join", self.line)
        # `pat` is the lab's admin, whose jobs run under the account of that name.
        self.shared = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.shared.chmod(0o777)

    def sh(self, script, machine=None):
        return (machine or self.a).run("sh", "-ec", script)

    def submit(self, script):
        """Returns the job that the script submits, and its warnings."""
        done = self.sh(script)
        return int(done.stdout), done.stderr

    def outputs(self, job):
        self.a.drigs("wait", job)
        return [self.a.drigs("logs", f"{job}.{it['index']}").stdout.strip() for it in self.a.json("inspect", job)["task_list"]]

    def test_a_copy_runs_only_if_the_job_allows_it(self):
        a, b = self.a, self.b
        for machine in (a, b):
            self.sh(f"mkdir p; echo 'echo code of {machine.name}' >p/train.sh; touch -d 2020-01-01 p", machine)
        a.drigs("worker", "drain", "a")
        job, said = self.submit("cd p; drigs submit --parsable -G 1 -a 0-2 -- sh train.sh")
        self.assertRegex(said, r"runs only on a, because `\S+/p` is another directory on b;.*`--files \.`.*`--empty-dir`")
        self.assertIn("drigs release", a.drigs("explain", job).stdout)
        a.drigs("worker", "resume", "a")
        self.assertEqual(self.outputs(job), ["code of a"] * 3)

        said = self.sh("cd p; ! drigs run -l worker=b -- sh train.sh").stderr
        self.assertRegex(said, r"is only on a, where the job cannot run;.*`--files \.`.*`--empty-dir`")
        self.assertEqual(self.sh("cd p; drigs run -l worker=b --files . -- sh train.sh").stdout, "code of a\n")
        self.assertEqual(self.sh("cd p; drigs run -l worker=b --empty-dir -- ls").stdout, "")
        self.sh("cp .config/drigs/config.yaml own; echo 'placement: same-path' >>own")
        for script in ["drigs run --chdir .", "DRIGS_CONFIG=../own drigs run"]:
            done = self.sh(f"cd p; {script} -l worker=b -- sh train.sh")
            self.assertEqual((done.stdout, "warning" in done.stderr), ("code of b\n", False), script)

    def test_a_job_waits_for_a_restart_and_a_late_mount(self):
        a, b = self.a, self.b
        self.sh("mkdir p; echo 'echo old' >p/train.sh")
        self.sh("mkdir p; echo 'echo hidden by the mount' >p/train.sh", b)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=777", "server", self.shared], check=True)
        self.addCleanup(subprocess.run, ["umount", self.shared], check=True)
        (self.shared / "train.sh").write_text("echo new")
        b.cut_power()
        b.power_on()
        mount = f"mount --bind {self.shared} ~pat/p"
        b.shell(mount)
        login = a.json("user", "create", "pat")["login"].split()[-1]
        b.drigs("login", login)
        b.wait_for_state(b.submit("-l", "worker=b", "--", "true"), "COMPLETED")
        job = int(self.sh("cd p; drigs submit --parsable --hold -- sh train.sh", b).stdout)
        b.cut_power()
        a.drigs("release", job)
        wait_for("the warning", lambda: "only on b, which cannot be reached" in str(a.json("inspect", job).get("warnings")), interval=0.5)
        b.power_on()
        wait_for("a refusal", lambda: "waits for its directory" in a.drigs("explain", job).stdout, interval=0.2)
        b.shell(mount)
        self.assertEqual(self.outputs(job), ["new"])

    def test_a_shared_directory_serves_all_workers_that_can_write_to_it(self):
        a = self.a
        submit = f"cd {self.shared}; drigs submit --parsable -G 1 -a 0-2 -- sh -c"
        meet = "'touch $DRIGS_WORKER_ID; until [ -e a -a -e b -a -e c ]; do sleep 0.1; done; hostname'"
        job, said = self.submit(f"{submit} {meet}")
        self.assertEqual(said, "")
        late = self.network.add("c")
        late.start("join", self.line)
        self.assertEqual(sorted(self.outputs(job)), ["a", "b", "c"])

        self.sh(f"mkdir {self.shared}/p")
        self.b.shell(f"mount --bind -o ro {self.shared}/p {self.shared}/p")
        a.drigs("worker", "drain", "c")
        job, said = self.submit(submit.replace(";", "/p;", 1) + " 'touch model; hostname'")
        self.assertIn("is not writable for the job on b", said)
        self.assertEqual(self.outputs(job), ["a"] * 3)

    def test_the_shells_variables_travel(self):
        self.sh(f"mkdir -p bin lib hf {self.shared}/lib; printf '#!/bin/sh\\nenv' >bin/tool; chmod +x bin/tool")
        home = self.a.env["HOME"]
        paths = {"PYTHONPATH": f"{home}/lib:{self.shared}/lib:src", "HF_HOME": f"{home}/hf", "WANDB_MODE": "offline", "OTHER": "1"}
        exports = " ".join(f"{name}={value}" for name, value in paths.items())
        shell = f"cd {self.shared}; export PATH=~/bin:{PATH} {exports} HF_TOKEN=secret;"

        def variables(script):
            done = self.sh(f"{shell} {script}")
            found = dict(line.split("=", 1) for line in done.stdout.splitlines() if "=" in line)
            self.assertNotIn("DRIGS_SHELL_VARIABLES", found)
            return {name: found[name] for name in (*paths, "HF_TOKEN") if name in found}, done.stderr

        self.assertEqual(variables("drigs run -l worker=a -- tool")[0], paths)
        # Python would import other modules there, or none.
        self.sh("mkdir lib", self.b)
        self.assertIn("PYTHONPATH", self.sh(f"{shell} ! drigs run -l worker=b -- env").stderr)
        self.assertEqual(variables("PYTHONPATH=src drigs run -l worker=b -- env")[0], {**paths, "PYTHONPATH": "src"})
        self.assertNotIn("warning", variables("drigs run -l worker=a -- env")[1])
        self.assertEqual(variables("drigs run -l worker=a -e HF_HOME=/own -- tool")[0], {**paths, "HF_HOME": "/own"})
        for flags, expected in ("--export NONE", {}), ("--files lib", {"WANDB_MODE": "offline", "OTHER": "1"}):
            self.assertEqual(variables(f"touch lib/x; drigs run -l worker=a {flags} -- env")[0], expected, flags)
        self.sh("echo 'export: HF_TOKEN, UNSET' >>.config/drigs/config.yaml")
        self.assertEqual(variables("drigs run -l worker=a -- tool")[0], {**paths, "HF_TOKEN": "secret"})

        # The Python client records the same.
        subprocess.run(["cp", "-r", CLIENT, self.shared / "lib"], check=True)
        submit = "import drigs; print(drigs.Client().submit(['true']))"
        scripts = ["drigs submit --parsable -- true", f'python3 -B -c "{submit}"']
        jobs = [self.submit(f"{shell} {it}")[0] for it in scripts]
        own, python = (self.a.json("inspect", job)["spec"]["env"] for job in jobs)
        for name in ("DRIGS_DIRECTORY_ID", "DRIGS_SHELL_VARIABLES"):
            self.assertEqual(json.loads(python[name]), json.loads(own[name].replace(',"allows_copies":false}', "}")))
        exported = [{name: it for name, it in env.items() if name.endswith((*paths, "HF_TOKEN"))} for env in (own, python)]
        self.assertEqual((len(exported[0]), exported[0]), (5, exported[1]))
