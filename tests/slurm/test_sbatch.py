"""`drigs slurm install`, `sbatch`, and `drigs submit` for Slurm scripts. The differential test covers the resource arithmetic."""

import os
import shutil
import subprocess
import tempfile

from drigs_testing import DRIGS, TIMEOUT
from harness import SlurmTest

COMMANDS = ["sacct", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun"]


class ScriptTest(SlurmTest):
    options = {"controllers": 1}

    def write(self, text, name="job.sh"):
        (self.cluster.cwd / name).write_text(f"#!/bin/bash\n{text}\n")
        return name

    def spec(self, job):
        """Returns the spec of a job that is not needed any more."""
        self.cluster.drigs("cancel", job, check=False)
        return self.cluster.json("inspect", job)["spec"]

    def shape(self, job):
        """Cancels a job, and returns its nodes, and its CPUs, GiB of memory and GPUs per node."""
        self.cluster.drigs("cancel", job, check=False)
        view = self.cluster.json("inspect", job)
        return (view["nodes"], view["cpus"], view["memory"] / 2**30, view["gpus_per_node"])


class Sbatch(ScriptTest):
    def held(self, *args, **options):
        return self.cluster.sbatch("--hold", *args, script="true", **options)

    def test_install_repeats_and_never_overwrites_another_program(self):
        cluster, links, real = (self.cluster, self.cluster.cwd / "new" / "bin", self.cluster.cwd / "real")
        for _ in range(2):
            cluster.drigs("slurm", "install", links)
        self.assertEqual({it.name: it.resolve() for it in links.iterdir()}, dict.fromkeys(COMMANDS, DRIGS.resolve()))
        real.mkdir()
        (real / "squeue").write_text("real")
        (real / "srun").symlink_to("/bin/true")
        self.assertIn("already has srun, squeue", cluster.error("slurm", "install", real))
        self.assertEqual((sorted(os.listdir(real)), (real / "squeue").read_text()), (["squeue", "srun"], "real"))
        self.assertEqual(cluster.drigs("slurm", "sbatch", "--version").stdout, cluster.out("sbatch", "-V") + "\n")

    def test_jobs_find_the_commands_before_a_real_slurm(self):
        real = self.cluster.cwd / "real"
        real.mkdir()
        (self.cluster.cwd / self.write("echo real", "real/srun")).chmod(0o755)
        env = {"PATH": f"/first:{real}:/usr/bin:/bin"}
        script = self.write('echo "${PATH%%:*}"; srun echo step')
        self.cluster.run(self.cluster.bin / "sbatch", "-W", "-o", "out", script, env=env)
        self.assertEqual(self.cluster.read("out"), "/first\nstep\n")

    def test_a_login_shell_finds_the_commands(self):
        (self.cluster.cwd / ".bash_profile").write_text("PATH=/usr/bin:/bin\n")
        (self.cluster.cwd / "job.sh").write_text('#!/bin/bash -l\nreadlink "$(command -v srun)"; echo "[$BASH_ENV]"\n')
        self.cluster.run("sbatch", "-W", "-o", "out", f"--export=ALL,HOME={self.cluster.cwd}", "job.sh")
        self.assertEqual(self.cluster.read("out"), f"{DRIGS.resolve()}\n[]\n")

    def test_a_login_shell_in_a_step_finds_the_commands(self):
        home = self.cluster.cwd
        (home / ".bash_profile").write_text("PATH=/usr/bin:/bin\n")
        (home / "own").write_text("WORD=own\n")
        step = """bash -lc 'echo "$(readlink "$(command -v srun)") $WORD $BASH_ENV"'"""
        output = self.cluster.batch("-N2", "-n4", script=f"HOME={home} BASH_ENV={home}/own srun {step}")
        self.assertEqual(output, f"{DRIGS.resolve()} own {home}/own\n" * 4)

    def test_a_script_can_submit_itself_from_another_directory(self):
        (self.cluster.cwd / "scripts").mkdir()
        script = self.cluster.cwd / "scripts/c.sh"
        for shell in ["bash", "sh"]:
            script.write_text(f'#!/bin/{shell}\necho "$0"; cd ..; sbatch --test-only "$0" 2>/dev/null\n')
            self.cluster.run("sbatch", "-W", "-o", "out", "scripts/c.sh")
            self.assertEqual(self.cluster.read("out"), f"{script}\n")

    def test_a_missing_output_directory_is_a_warning(self):
        (self.cluster.cwd / "work/logs").mkdir(parents=True)
        for args, missing in [
            (["-o", "logs/%j.out", "-e", "logs/%j.err"], ["logs"]),
            (["-D", "work", "-o", "logs/%j.out", "-e", "errors/%j"], ["work/errors"]),
            (["-o", "logs/%j.out", "--quiet"], []),
            (["-o", "logs/%j/out", "-e", "/err"], []),
        ]:
            with self.subTest(args):
                done = self.cluster.run("sbatch", "--parsable", "-H", *args, "--wrap", "true")
                self.cluster.drigs("cancel", int(done.stdout))
                warned = [line.partition(" does not exist")[0] for line in done.stderr.splitlines()]
                self.assertEqual(warned, [f"sbatch: warning: the output directory `{name}`" for name in missing])

    def test_srun_options_that_will_be_refused_are_a_warning_at_once(self) -> None:
        script = self.write('ARGS="-l --mpi=pmix"\nsrun $ARGS ./a\necho "b; srun --multi-prog"')
        for command in (["sbatch", "--test-only"], [DRIGS, "submit", "--dry-run"]):
            warnings = [line for line in self.cluster.run(*command, script).stderr.splitlines() if "warning" in line]
            self.assertEqual(len(warnings), 1, warnings)
            self.assertIn("job.sh:3: this `srun` will fail when the job runs: --mpi=pmix is not supported", warnings[0])

    def test_each_command_refuses_a_job_in_slurms_words(self):
        for command, work, words in [
            ("sbatch", "--wrap=true", "Batch job submission failed"),
            ("srun", "true", "Unable to allocate resources"),
            ("salloc", "true", "Job submit/allocate failed"),
        ]:
            error = self.cluster.refused(command, "--gres=gpu:8", work)
            self.assertRegex(error, f"^{command}: error: {words}: no worker can run this job: 8 GPUs")

    def test_other_users_cannot_read_exported_values(self):
        self.cluster.drigs("settings", "set", "--private-jobs", "off")
        self.addCleanup(self.cluster.drigs, "settings", "set", "--private-jobs", "on")
        job = self.held("--export=ALL,KEY=hidden-1", "--container-image=a", "--container-env=OTHER", env={"OTHER": "hidden-2"})
        self.assertNotIn("hidden-", self.cluster.drigs("inspect", job, "-o", "json", token=self.cluster.token("eve")).stdout)
        self.assertIn("hidden-1", str(self.spec(job)))

    def test_the_environment_has_functions_and_not_the_submitters_token(self):
        token = self.cluster.token("root")
        env = {
            "COPY": f"Bearer {token}",
            "TEXT": "50%\nb",
            "SLURM_NTASKS": "9",
            "SLURM_MINE": "mine",
            "BASH_FUNC_greet%%": "() { echo hello\n}",
        }
        output = self.cluster.batch(script='greet; echo "$TEXT $SLURM_MINE [$SLURM_NTASKS] [$COPY]"; env >env', token=token, env=env)
        self.assertEqual(output, "hello\n50%\nb mine [] []\n")
        self.assertNotIn(token, self.cluster.read("env"))
        job = self.held("--export=DRIGS_TOKEN,COPY", token=token, env=env)
        self.assertNotIn(token, str(self.spec(job)))

    def test_a_job_without_the_submitters_environment_gets_that_of_a_login(self):
        home = self.cluster.cwd
        (home / ".profile").write_text("echo noise; export SITE=site KEPT=profile\n")
        script = 'echo "$SITE $KEPT [$OTHER]"'
        self.assertEqual(
            self.cluster.batch(f"--export=HOME={home},KEPT", script=script, env={"KEPT": "mine", "OTHER": "1"}), "site mine []\n"
        )
        (home / "variables").write_text("KEPT=a,b\0")
        self.assertEqual(self.cluster.batch("--export-file=variables", script=script, env={"OTHER": "1"}), " a,b []\n")

    def test_output_goes_to_files_and_to_the_log(self):
        job = self.cluster.sbatch("-W", "-J", "{a} $b", "-o", "%x.%j", script="echo out")
        self.assertEqual(self.cluster.read(f"{{a}} $b.{job}"), "out\n")
        self.assertEqual(self.cluster.drigs("logs", job).stdout, "out\n")
        self.assertIn("missing/out", self.cluster.refused("sbatch", "-W", "-o", "missing/out", "--wrap", "true"))

    def test_an_output_directory_that_is_named_after_the_job_is_created(self) -> None:
        job = self.cluster.sbatch("-W", "-a", "0-1", "-o", "%A/%a/out", "-e", "run-%j/err", script="echo out; echo err >&2")
        files = [f"{job}/0/out", f"{job}/1/out", f"run-{job}/err", f"run-{job + 1}/err"]
        self.assertEqual(list(map(self.cluster.read, files)), ["out\n", "out\n", "err\n", "err\n"])
        self.assertIn("cannot open the output file", self.cluster.refused("sbatch", "-W", "-o", "missing/%j/out", "--wrap", "true"))

    def test_a_partition_list_takes_the_first_queue_that_can_run_the_job(self):
        self.cluster.drigs("queue", "set", "small", "--workers", "worker-1", "--max-time", "10m")
        for args, expected in [([], "small"), (["-N2"], "default"), (["-t", "11"], "default")]:
            self.assertEqual(self.spec(self.held("-p", "missing,small,default", *args))["queue"], expected)
        self.assertRegex(self.cluster.refused("sbatch", "-p", "gpu", "--wrap", "true"), "no queue `gpu`; the queues are: default.*small")

    def test_the_node_count_follows_from_the_workers(self):
        self.assertEqual(self.shape(self.held("-n4", "--mem-per-cpu=1G")), (1, 4, 4, 0))
        self.assertEqual(self.shape(self.held("-n5", "--mem-per-cpu=1G")), (2, 3, 3, 0))
        self.assertEqual(self.shape(self.held("-G", "t4:3", "--cpus-per-gpu=2")), (2, 4, 0, 2))
        self.assertEqual(self.shape(self.held("-n2", "--spread-job")), (2, 1, 0, 0))

    def test_a_dependency_can_name_an_array_task_by_its_number(self):
        array = self.held("-a", "5,9")
        job = self.held("-d", f"afterok:{array + 1},afterany:{array}_5")
        self.assertEqual(sorted(self.spec(job)["constraints"]["conditions"]), [f"afterany:{array}.5", f"afterok:{array}.9"])
        self.cluster.drigs("cancel", array)

    def test_a_reservation_selects_its_workers(self):
        self.cluster.drigs("reservation", "create", "class", "--workers", "worker-2", "--users", "root", "--duration", "1h")
        self.addCleanup(self.cluster.drigs, "reservation", "delete", "class")
        self.assertEqual(
            self.cluster.batch("--reservation=class", script="echo $SLURMD_NODENAME $SLURM_JOB_RESERVATION"), "worker-2 class\n"
        )

    def test_bookkeeping_is_stored_without_a_warning(self):
        done = self.cluster.run("sbatch", "--parsable", "-H", "-A", "lab", "--comment=a b", "--wckey=key", "--wrap", "true")
        self.assertEqual(done.stderr, "")
        self.assertEqual(self.spec(int(done.stdout))["batch"]["annotations"], {"account": "lab", "comment": "a b", "wckey": "key"})

    def test_container_options_become_a_docker_job(self):
        job = self.held("--container-image=example.org#lab/torch:2", "--container-mounts=/data:/in:ro,/out", "--container-workdir=/out")
        spec = self.spec(job)
        self.assertEqual((spec["container"]["image"], spec["working_dir"]), ("example.org/lab/torch:2", "/out"))
        self.assertEqual(spec["container"]["volumes"], {"/data": "/in:ro", "/out": "/out"})

    def test_mail_options_never_refuse_a_job(self):
        done = self.cluster.run("sbatch", "-W", "--mail-type=END", "--mail-user=ann@example.org", "--wrap", "true")
        self.assertIn("notifications will be missing", done.stderr)

    def test_bad_input_is_refused_by_name_and_submits_nothing(self):
        submitted = self.cluster.json("status")["jobs_submitted"]
        for args, message in [
            (["--tmp=900T"], "900T of temporary disk space requested, but the largest worker has "),
            (["--tmp=1M", "-C", "a|b"], "no worker has both the features a|b and 1M of temporary disk space"),
            (["--tmp=much"], "--tmp: `much` is invalid: expected an amount of temporary disk space"),
            (["--gres=gpu:1,nvme:100"], "the resource `nvme` is not supported"),
            (["-m", "plane=2"], "--distribution: `plane=2` is not supported: use block or cyclic"),
            (["-d", "afterok:1?afterok:2"], "use `,` to wait for all"),
            (["-w", "n[1-99999999999]"], "more than 65536 names"),
            (["-x", "n[1-5000]"], "--exclude: 5000 listed workers exceed the limit of 1000"),
            (["-w", "worker-9"], "no node `worker-9`"),
            (["-C", "quantum"], "no worker has the features quantum"),
            (["-c5"], "5 CPUs requested, but the largest worker has 4"),
            (["-n12"], "3 nodes requested, but the cluster has only 2"),
            (["-n4000000000", "-c4000000000"], "CPUs per node"),
            (["-a", "0-100000"], "--array: 100001 tasks exceed the limit of 100000 "),
            (["-a", "0-9999999"], "--array: 10000000 tasks exceed the limit of 100000 "),
            (["--reservation=none"], "no reservation `none`"),
            (["--container-image=./a.sqsh"], "need the program apptainer"),
        ]:
            with self.subTest(args):
                self.assertIn(message, self.cluster.refused("sbatch", *args, "--wrap", "true"))
        self.assertIn("job.sh:2: --licenses is not supported", self.cluster.refused("sbatch", self.write("#SBATCH -L matlab")))
        self.assertIn("must start with `#!`", self.cluster.refused("sbatch", input="true\n"))
        self.assertIn("the limit is 128K", self.cluster.refused("sbatch", self.write("#" * 200_000)))
        self.assertIn("would use 2 nodes", self.cluster.run("sbatch", "--test-only", "-n8", "--wrap", "true").stderr)
        self.assertIn("unset the largest, `BIG`", self.cluster.refused("sbatch", "--wrap", "true", env={"BIG": "\n" * 100_000}))
        self.assertEqual(self.cluster.json("status")["jobs_submitted"], submitted)


class Failover(ScriptTest):
    options = {"controllers": 3, "workers": 1}

    def test_wait_survives_the_loss_of_the_leader(self):
        script = self.write("echo up; until [ -e go ]; do sleep 0.05; done; exit 7")
        waiting = self.cluster.spawn("sbatch", "--wait", "-o", "out", script, stdout=subprocess.DEVNULL)
        self.cluster.wait_for_text("out", "up")
        self.cluster.kill_leader()
        (self.cluster.cwd / "go").touch()
        self.assertEqual(waiting.wait(TIMEOUT), 7)


class TemporaryDisk(ScriptTest):
    options = {"controllers": 1, "workers": 0}

    def test_tmp_selects_workers_by_the_size_of_their_temporary_disk(self) -> None:
        self.cluster.add_worker()
        self.cluster.add_worker(["--label", "tmp-disk=500T,fast=yes"])
        measured, labelled = map(int, self.cluster.out("sinfo", "-hN", "-o", "%d").split())
        self.assertEqual((measured, labelled), (shutil.disk_usage(tempfile.gettempdir()).total >> 20, 500 << 20))
        script = "echo $SLURMD_NODENAME; squeue -h -j $SLURM_JOB_ID -o '%d %f'"
        self.assertEqual(self.cluster.batch("--tmp=500T", "-C", "fast|slow", script=script), "worker-2\n500T fast|slow\n")
        self.cluster.run("sbatch", "--test-only", "-N2", f"--tmp={measured}", "--wrap=true")
        self.cluster.refused("sbatch", "--test-only", "-N2", f"--tmp={measured + 1}", "--wrap=true")


class Submit(ScriptTest):
    def held(self, directives, *flags, body="true"):
        return self.cluster.submit("--hold", *flags, self.write(f"#SBATCH {directives}\n{body}"))

    def finished(self, text, *flags, **options):
        """Runs a script that must succeed, and returns its job's id, its log and the warnings."""
        done = self.cluster.drigs("submit", "--parsable", "--wait", *flags, self.write(text), **options)
        job = int(done.stdout)
        return (job, self.cluster.drigs("logs", job).stdout, "".join(line for line in done.stderr.splitlines() if "warning" in line))

    def test_exclusive_options_are_refused(self) -> None:
        self.assertIn("mutually exclusive", self.cluster.error("submit", self.write("#SBATCH --mem=1G --mem-per-cpu=2G\ntrue")))

    def test_resources_follow_slurms_arithmetic_and_flags_override_them(self):
        for body in ["true", "srun true"]:
            for directives, flags, expected in [
                ("-N1 -n2 -c2 --gpus-per-task=1 --mem-per-cpu=1G", [], (1, 4, 4, 2)),
                ("--ntasks-per-node=2 --gpus-per-task=1", ["-N", "2"], (2, 2, 0, 2)),
                ("--gres=gpu:2 --cpus-per-gpu=2 --mem-per-gpu=1G", ["-G", "1"], (1, 2, 1, 1)),
                ("--gpus=2", ["--gpus-per-node", "1"], (1, 1, 0, 1)),
                ("-n2 -c2 --mem-per-cpu=1G", ["-c", "3", "--mem", "2G"], (1, 3, 2, 0)),
                ("-c2\n#DRIGS -c 3", [], (1, 3, 0, 0)),
            ]:
                with self.subTest(body=body, directives=directives):
                    self.assertEqual(self.shape(self.held(directives, *flags, body=body)), expected)

    def test_a_script_without_srun_runs_once_with_your_variables(self):
        job, log, warnings = self.finished("#SBATCH -N2 -t 60 -A lab\necho $SLURM_NODEID [$WORD]", env={"WORD": "pear"})
        self.assertEqual((log, warnings, self.cluster.read(f"slurm-{job}.out")), ("0 [pear]\n", "", log))

    def test_unsupported_options_are_refused(self):
        self.assertIn("job.sh:2: --licenses is not supported", self.cluster.error("submit", self.write("#SBATCH -L a\ntrue")))
        self.assertIn("the queues are: default", self.cluster.error("submit", self.write("#SBATCH -p gpu")))

    def test_a_script_without_srun_gets_whole_and_named_nodes(self):
        text = "#SBATCH --exclusive -w worker-2\necho $SLURMD_NODENAME $SLURM_CPUS_ON_NODE $SLURM_GPUS_ON_NODE"
        self.assertEqual(self.finished(text)[1], "worker-2 4 2\n")
        self.assertEqual(self.spec(self.held("-N2 -w worker-2 --mem=0"))["batch"]["nodes"], {"all_memory": True, "required": ["worker-2"]})

    def test_named_output_files_are_written(self):
        job, _, _ = self.finished("#SBATCH -a 3 -o %j.out -e %A-%a.err\necho $SLURM_JOB_ID; echo error >&2")
        self.assertEqual((self.cluster.read(f"{job}.out"), self.cluster.read(f"{job}-3.err")), (f"{job}\n", "error\n"))

    def test_a_script_that_calls_srun_runs_as_with_sbatch(self):
        text = "#SBATCH -N2 -J name\n#DRIGS -e OWN=own\necho $SLURM_JOB_NAME $WORD $OWN; srun hostname | sort"
        job, log, warnings = self.finished(text, env={"WORD": "pear"})
        self.assertEqual((log, warnings), ("name pear own\nworker-1\nworker-2\n", ""))
        self.assertEqual(self.cluster.read(f"slurm-{job}.out"), log)

    def test_a_dry_run_says_whether_a_script_runs_as_with_sbatch(self) -> None:
        for text, flags, expected in [
            ('echo "starting; srun is not used"', [], False),
            ("#SBATCH -J a\ntrue", [], True),
            ("srun true", [], True),
            ("bash inner.sh", ["--script-mode", "sbatch"], True),
        ]:
            with self.subTest(text=text, flags=flags):
                done = self.cluster.drigs("submit", "--dry-run", *flags, self.write(text))
                self.assertEqual("sbatch: the script runs once" in done.stdout, expected)
        done = self.cluster.drigs("submit", "--dry-run", self.write("#SBATCH -J a#b\ntrue"))
        self.assertIn("job.sh:2: the `#` after `a` starts a comment", done.stderr)
        self.assertIn("only to a script", self.cluster.error("submit", "--script-mode", "sbatch", "--", "true"))

    def test_a_script_whose_tasks_need_several_nodes_runs_once(self):
        self.assertEqual(self.finished("#SBATCH -n8\necho $SLURM_TASKS_PER_NODE")[1], "4(x2)\n")

    def test_output_files_of_an_upload_are_in_the_copy(self):
        (self.cluster.cwd / "data").write_text("data\n")
        job, log, _ = self.finished("#SBATCH -o out\nsrun cat data", "--files", ".", "--artifacts", "out")
        self.assertEqual((log, self.cluster.read("out")), ("data\n", ""))
        self.cluster.drigs("cp", f"{job}:out", "fetched")
        self.assertEqual(self.cluster.read("fetched"), "data\n")
