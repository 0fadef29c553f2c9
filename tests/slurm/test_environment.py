"""What a script and its tasks find on a node, what the output says about a job's end, and what `scontrol` reports about both."""

import os
import re
import resource
import time
from pathlib import Path

from drigs_testing import DRIGS
from harness import SlurmTest

# Like Lmod's, this profile replaces BASH_ENV.
PROFILE = "PATH=/usr/bin:/bin\nexport BASH_ENV=$HOME/init\n"


class Environment(SlurmTest):
    options = {"controllers": 1}

    def write(self, name: str, text: str) -> Path:
        path = self.cluster.cwd / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
        return path

    def output(self, *args: object, **options: object) -> str:
        self.cluster.run("sbatch", "-W", "-o", self.cluster.cwd / "out", *args, **options)
        return self.cluster.read("out")

    def test_each_node_has_its_host_name_and_a_temporary_directory(self) -> None:
        wanted = self.cluster.cwd / "new/tmp"
        script = """test -d $TMPDIR && echo $TMPDIR; test $(printenv HOSTNAME) = $SLURMD_NODENAME || echo wrong
            unset TMPDIR; srun printenv HOSTNAME TMPDIR | sort"""
        output = self.cluster.batch("-N2", script=script, env={"TMPDIR": str(wanted)})
        self.assertEqual(output.split(), [str(wanted), "/tmp", "/tmp", "worker-1", "worker-2"])
        self.assertRegex(self.output("--wrap", "echo $TMPDIR", env={"TMPDIR": "/dev/null/x"}), "cannot use TMPDIR `/dev/null/x`.*\n/tmp\n$")

    def test_limits_travel_from_sbatch_and_srun(self) -> None:
        def limited(stack: int, files: int, *args: str) -> list[str]:
            self.cluster.run("bash", "-c", f'ulimit -Ss {stack} -Sn {files}; exec sbatch -W -o out "$@"', "bash", *args)
            return self.cluster.read("out").split()

        show = "ulimit -s; ulimit -n"
        step = f"{show}; ulimit -Ss 2048; ulimit -Sn 1024; srun sh -c '{show}'"
        self.assertEqual(limited(4096, 512, "--wrap", step), ["4096", "512", "2048", "1024"])
        self.assertNotEqual(limited(4096, 512, "--propagate=NOFILE", "--wrap", show)[0], "4096")
        # The default of a login shell does not replace the limit that the worker has raised.
        raised = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 65536)
        self.assertGreaterEqual(int(limited(4096, 1024, "--wrap", show)[1]), raised)
        self.assertIn("no limit `HEAP`", self.cluster.refused("sbatch", "--propagate=HEAP", "--wrap", "true"))

    def test_the_text_of_a_script_is_not_an_argument(self) -> None:
        script = self.write("job.sh", '#!/bin/sh\nKEY=private\necho "$0 $1"; tr "\\0" " " </proc/$$/cmdline\n')
        output = self.output("job.sh", "a  b")
        self.assertTrue(output.startswith(f"{script} a  b\n"), output)
        self.assertNotIn("private", output)

    def test_no_copy_lies_beside_the_script(self) -> None:
        home = self.cluster.cwd
        self.write(".profile", PROFILE)
        self.write("init", "WORD=${BASH_SOURCE[0]}\n")
        body = '[[ $0 == "$BASH_SOURCE" ]] && echo "$0 $WORD"; ls -A repo\n'
        for line, variable in ("/bin/bash", f"BASH_ENV={home}/init"), ("/usr/bin/env -S bash -el", f"HOME={home}"):
            script = self.write("repo/job", f"#!{line}\n{body}")
            self.assertEqual(self.output(f"--export=ALL,{variable}", script), f"{script} {home}/init\njob\n")
        for text in "#!/bin/bash\nls -A repo\n", "#!/usr/bin/env perl\nsystem 'ls -A repo';\n":
            job = self.cluster.sbatch("--hold", self.write("repo/job", text))
            self.write("repo/job", "edited")
            self.cluster.drigs("release", job)
            self.cluster.wait_for_state(job, "COMPLETED")
            self.assertEqual(self.cluster.read(f"slurm-{job}.out"), "job\n")

    def test_a_profile_that_sets_bash_env_keeps_the_commands(self) -> None:
        self.write(".bash_profile", PROFILE)
        self.write("init", 'module() { readlink "$(command -v srun)"; }\n')
        self.write("task", "#!/bin/bash -l\nmodule\n")
        self.write("job.sh", "#!/bin/bash -l\nmodule; srun bash -e -l -c module; srun ./task\n")
        self.assertEqual(self.output(f"--export=ALL,HOME={self.cluster.cwd}", "job.sh"), f"{DRIGS.resolve()}\n" * 3)

    def test_the_error_file_says_why_a_job_was_stopped(self) -> None:
        cluster = self.cluster
        for name, stop, words in [
            ("cancelled", ["scancel"], ""),
            ("requeued", ["scontrol", "requeuehold"], " DUE TO JOB REQUEUE"),
            ("late", None, " DUE TO TIME LIMIT"),
        ]:
            job = cluster.sbatch("--hold", "-w", "worker-1", "-o", "out", "-e", name, script="printf 50%% >&2; sleep 1000")
            # Slurm's shortest limit is a minute.
            cluster.drigs("update", job, "--time", "1h" if stop else "1s")
            cluster.drigs("release", job)
            if stop:
                cluster.wait_for_text(name, "50%")
                cluster.run(*stop, job)
            cluster.wait_for_text(name, "***\n")
            line = rf"slurmstepd: error: \*\*\* JOB {job} ON worker-1 CANCELLED AT [-\d]+T[:\d]+{words} \*\*\*"
            self.assertRegex(cluster.read(name), rf"(^|\n){line}\n$")
            self.assertEqual(cluster.read("out"), "")
            cluster.drigs("cancel", job, check=False)

    def test_job_details_name_the_gpus_of_each_node(self) -> None:
        script = "scontrol show jobid -dd $SLURM_JOB_ID | grep GRES=; scontrol -d show node worker-1 | grep GresUsed"
        lines = self.cluster.batch("-N2", "--gres=gpu:2", "--mem=1G", script=script).splitlines()
        nodes = [f"Nodes=worker-{number} CPU_IDs=N/A Mem=1024 GRES=gpu:t4:2(IDX:0-1)" for number in (1, 2)]
        self.assertCountEqual(map(str.strip, lines), ["JOB_GRES=gpu:t4:4", *nodes, "GresUsed=gpu:t4:2(IDX:0-1)"])

    def test_a_node_reports_its_machine(self) -> None:
        def seconds(field: str) -> float:
            return time.mktime(time.strptime(re.search(f" {field}=(\\S+)", node)[1], "%Y-%m-%dT%H:%M:%S"))

        began = int(time.time())
        self.cluster.batch("-w", "worker-2", script="true")
        node, system = self.cluster.out("scontrol", "-o", "show", "node", "worker-2"), os.uname()
        self.assertRegex(node, rf"^NodeName=worker-2 Arch={system.machine} .* CPULoad=\d+\.\d\d .* AllocTRES=\S* \S+ ")
        self.assertIn(f" OS={system.sysname} {system.release} {system.version} RealMemory=", node)
        self.assertAlmostEqual(seconds("BootTime"), time.time() - time.clock_gettime(time.CLOCK_BOOTTIME), delta=60)
        times = [seconds("BootTime"), seconds("SlurmdStartTime"), began, seconds("LastBusyTime")]
        self.assertEqual(times, sorted(times))

    def test_a_job_changes_its_name_and_comment_and_reads_its_script(self) -> None:
        cluster = self.cluster
        script = """set -e; id=$SLURM_JOB_ID
            scontrol update JobId=$id JobName=run-7 'Comment=a=b c'; squeue -h -j $id -o '%j|%k'
            scontrol update JobId=$id Comment=; squeue -h -j $id -o '%j|%k'
            scontrol write batch_script $id saved >/dev/null
            scontrol update JobId=$id JobName= 2>&1 | grep -o 'name is empty'"""
        self.assertEqual(cluster.batch(script=script), "run-7|a=b c\nrun-7|(null)\nname is empty\n")
        self.assertEqual(cluster.read("saved"), f"#!/bin/bash\n{script}\n")
        job = cluster.submit("--hold", "--", "true")
        self.assertIn("not a script", cluster.refused("scontrol", "write", "batch_script", job, "-"))
        self.assertIn("Invalid job id", cluster.refused("scontrol", "write", "batch_script", 999999))
