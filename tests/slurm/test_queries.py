"""Tests of squeue, sacct, sinfo, scontrol and scancel that the comparison with Slurm's recorded answers does not cover."""

import json
import unittest
from datetime import datetime, timedelta

from drigs_testing import wait_for
from harness import SlurmCluster, SlurmTest


class QueryTest(SlurmTest):
    options = {"controllers": 1}

    def tearDown(self):
        self.cluster.run("scancel", "--partition=default")
        wait_for("all jobs to end", lambda: not self.lines("squeue", "-h"))

    def lines(self, *command, **options):
        return self.cluster.out(*command, **options).splitlines()

    def held(self, *args, **options):
        return self.cluster.sbatch("--hold", *args, script="true", **options)

    def running(self, *args, script="", **options):
        job = self.cluster.sbatch(*args, script=f"{script}\necho ready >ready-$SLURM_JOB_ID\nsleep 1000 & wait", **options)
        self.cluster.wait_for_text(f"ready-{job}", "ready")
        # Until the worker reports the start, the job's start time is that of its placement.
        self.cluster.wait_for_state(job, "RUNNING")
        return job

    def wait_for_lines(self, expected, *command):
        wait_for(f"{expected} from {command}", lambda: self.lines(*command) == expected)


class Listing(QueryTest):
    def test_pending_includes_held_and_queued_jobs(self):
        blocker = self.running("-N2", "--exclusive")
        held, queued = self.held(), self.cluster.sbatch(script="true")
        self.assertEqual(self.lines("squeue", "-h", "-t", "PD", "-o", "%i %r"), [f"{queued} Resources", f"{held} JobHeldUser"])
        self.assertEqual(self.lines("squeue", "-h", "-t", "R", "-o", "%i %C %N %B"), [f"{blocker} 8 worker-[1-2] worker-1"])

    def test_a_field_does_not_depend_on_the_other_fields_in_the_format(self):
        """A format with only common fields makes the controller send less of each job."""
        flags = ("-J", "n", "-c2", "--mem=1G", "--gres=gpu:1", "-t", "90", "-A", "lab", "--comment=c", "-x", "worker-2")
        running = self.running(*flags)
        self.held(*flags, "--array=3-9:2%2", "--begin=now+1hour", f"--dependency=afterok:{running}")
        self.held("-N2", "--exclusive", "--constraint=fast")
        # `%L` and `%M` of a running job change between the two calls.
        for letter in "AaBbCcDdEeFfhijKkLlMmNnPpQqRrSTtuVwxYZ":
            for args in ["-t", "PD" if letter in "LM" else "PD,R"], ["-r", "-t", "PD"]:
                alone = self.lines("squeue", "-h", *args, "-o", f"%{letter}|")
                with_command = self.lines("squeue", "-h", *args, "-o", f"%{letter}|%o")
                self.assertEqual(alone, [line.partition("|")[0] + "|" for line in with_command], letter)
        self.assertEqual(self.lines("squeue", "-h", "-A", "lab", "-t", "R", "-o", "%i"), [str(running)])

    def test_estimated_starts_count_the_jobs_ahead(self):
        whole = ("-N2", "--exclusive", "--time=5:00:00")
        first, ready = self.running(*whole), datetime.now()
        array = self.cluster.sbatch(*whole, "--array=0-1", script="true")
        last, held = self.cluster.sbatch(*whole, script="true"), self.held()
        started = datetime.fromisoformat(self.lines("squeue", "-h", "-j", first, "-o", "%S")[0])
        # The time limit counts from the common start of both nodes, which can be in a later second.
        began = datetime.fromisoformat(self.lines("squeue", "--start", "-h", "-j", last, "-o", "%S")[0]) - timedelta(hours=15)
        self.assertTrue(started <= began <= ready, (started, began, ready))
        starts = [(began + timedelta(hours=hours)).isoformat() for hours in (5, 10, 15)]
        expected = [f"{held} N/A", f"{array}_0 {starts[0]}", f"{array}_1 {starts[1]}", f"{last} {starts[2]}"]
        self.assertCountEqual(self.lines("squeue", "--start", "-hr", "-o", "%i %S"), expected)
        self.assertIn(f"StartTime={starts[2]} ", self.cluster.out("scontrol", "show", "job", last))
        self.assertIn("Estimated start, based on time limits", self.cluster.drigs("explain", last).stdout)

    def test_json_has_the_fields_that_torchx_and_slurm_viewer_read(self) -> None:
        def read(*command: object) -> dict:
            return json.loads(self.cluster.out(*command, "--json"))

        running = self.running("-J", 'a "b"', "-w", "worker-2", "-c2", "--mem=1G", "--gres=gpu:1", "-t", "90")
        array = self.held("--array=1-3")
        jobs = {job["job_id"]: job for job in read("squeue")["jobs"]}
        expected = {"name": 'a "b"', "job_state": "RUNNING", "nodes": "worker-2", "time_limit": 90, "tres_per_node": "gres:gpu:1"}
        self.assertEqual({key: jobs[running][key] for key in expected}, expected)
        nodes = [{"nodename": "worker-2", "cpus_used": 2, "memory_allocated": 1024}]
        self.assertEqual(jobs[running]["job_resources"]["allocated_nodes"], nodes)
        self.assertEqual([jobs[array][key] for key in ("job_state", "array_task_string", "job_resources")], ["PENDING", "1-3", {}])

        cluster = read("sinfo", "--all")
        states = [(node["name"], node["state"], node["gres_used"]) for node in cluster["nodes"]]
        self.assertEqual(states, [("worker-1", "idle", "gpu:t4:0"), ("worker-2", "mixed", "gpu:t4:1")])
        used = self.cluster.out("sinfo", "-hN", "-O", "GresUsed:30").split()
        self.assertEqual(used, ["gpu:t4:0(IDX:N/A)", "gpu:t4:1(IDX:0)"])
        groups = {group["node"]["state"][0]: group["nodes"]["nodes"] for group in cluster["sinfo"]}
        self.assertEqual(groups, {"IDLE": ["worker-1"], "MIXED": ["worker-2"]})
        self.assertTrue(cluster["sinfo"][0]["partition"]["maximums"]["time"]["infinite"])
        self.assertEqual([node["name"] for node in read("sinfo", "-t", "idle")["nodes"]], ["worker-1"])

        failed = self.cluster.sbatch(script="exit 3")
        wait_for("the job to fail", lambda: read("squeue", "-j", failed)["jobs"][0]["job_state"] == "FAILED")
        [job] = [job for job in read("sacct", "-S1970-01-01-00:00:01")["jobs"] if job["job_id"] == failed]
        self.assertEqual((job["state"]["current"], job["exit_code"]), ("FAILED", {"status": "ERROR", "return_code": 3}))
        self.assertEqual(read("sacct", "--name=nothing")["jobs"], [])

    def test_array_tasks_are_found_by_index_and_by_number(self):
        job = self.running("--array=10-14%1")
        self.assertEqual(self.lines("squeue", "-h", "-o", "%i %A %t"), [f"{job}_[11-14%1] {job} PD", f"{job}_10 {job} R"])
        for name in (f"{job}_12", job + 2):
            self.assertEqual(self.lines("squeue", "-h", "-j", name, "-o", "%i %A"), [f"{job}_12 {job + 2}"])
        self.cluster.run("scancel", job + 2, f"{job}_14")
        self.assertEqual(
            self.lines("sacct", "-nXP", "-j", job, "-o", "JobID,State"),
            [f"{job}_10|RUNNING", f"{job}_[11,13%1]|PENDING", f"{job}_[12,14%1]|CANCELLED"],
        )
        self.assertEqual(self.cluster.refused("squeue", "-j", job + 5), "slurm_load_jobs error: Invalid job id specified\n")

    def test_a_waiting_array_is_one_line_however_large(self):
        job = self.held("--array=1-100000", "--time=1-2")
        self.assertIn(" 1-02:00:00 ", self.cluster.out("squeue", "-l"))
        self.assertEqual(self.lines("squeue", "-h", "-o", "%i"), [f"{job}_[1-100000]"])
        self.assertEqual(self.lines("squeue", "-hr", "-j", f"{job}_[99999-100001]", "-o", "%K"), ["99999", "100000"])

    def test_sacct_shows_each_outcome_and_the_usage(self):
        script = "case $SLURM_ARRAY_TASK_ID in 1) exit 3;; 2) kill -9 $$;; esac"
        job = self.cluster.sbatch("--array=0-2", "--job-name=outcomes", script=script)
        expected = [f"{job}|COMPLETED|0:0", f"{job + 1}|FAILED|3:0", f"{job + 2}|FAILED|0:9"]
        self.wait_for_lines(expected, "sacct", "-nXP", "--name=outcomes", "-o", "JobIDRaw,State,ExitCode")
        self.assertEqual(self.lines("sacct", "-nXP", "--name=outcomes", "-S", "now-1hour", "-s", "CD", "-o", "JobID"), [f"{job}_0"])
        self.assertEqual(self.lines("sacct", "-n", "--name=outcomes", "-S", "now+1hour"), [])
        self.assertEqual(self.lines("sacct", "-n", "--name=outcome"), [])
        self.assertRegex(self.lines("sacct", "-nP", "--noconvert", "-j", f"{job}_0", "-o", "JobID,MaxRSS")[1], rf"^{job}_0\.batch\|\d+K$")

    def test_simulate_reads_what_sacct_prints(self):
        job = self.cluster.sbatch("--wait", "--gres=gpu:2", "--job-name=traced", script="sleep 1")
        columns = "JobID,User,Partition,Submit,Eligible,Start,ElapsedRaw,Timelimit,AllocTRES"
        (self.cluster.cwd / "trace").write_text(self.cluster.out("sacct", "-P", "-j", job, "-o", columns))
        report = self.cluster.json("simulate", "trace", "--cluster", "1x2xT4", "--order", "fifo", "--by-user")
        self.assertEqual([(row["user"], row["tasks"]) for row in report], [("root", 1)])

    def test_bad_input_is_refused_by_name(self):
        for command, message in [
            ("squeue --yaml", "unrecognized option '--yaml'"),
            ("squeue -O bogus", "Invalid job format specification: bogus"),
            ("squeue -t bogus", "Invalid job state specified: bogus"),
            ("squeue -w nowhere", "Invalid node name nowhere"),
            ("squeue -M other", "there is no cluster `other`"),
            ("squeue -s", "--steps is not supported"),
            ("sacct -o bogus", 'Invalid field requested: "bogus"'),
            ("sacct -S soon", "Invalid time specification"),
            ("sinfo -t bogus", 'Bad state string: "bogus"'),
            ("scontrol show hostnames n[1-99999999999]", "has more than 65536 names"),
            ("scontrol update JobId=1 NumNodes=2", "not supported: numnodes=2"),
            ("scontrol reboot", "invalid keyword: reboot"),
            ("scancel x", "Invalid job id"),
            ("scancel ,", "Invalid job id"),
        ]:
            with self.subTest(command):
                done = self.cluster.run(*command.split(), check=False)
                self.assertEqual((done.returncode, done.stdout), (1, ""))
                self.assertIn(message, done.stderr)

    def test_every_command_has_help_and_a_version(self):
        for command in ("squeue", "sacct", "sinfo", "scontrol", "scancel"):
            self.assertIn(f"Usage: {command}", self.cluster.out(command, "--help"))
            self.assertRegex(self.cluster.out(command, "--version"), r"^slurm \d+\.\d+\.\d+$")

    def test_an_outage_has_the_message_that_tools_look_for(self):
        error = self.cluster.refused("squeue", env={"DRIGS_CONTROLLERS": "127.0.0.1:1"})
        self.assertTrue(error.startswith("slurm_load_jobs error: Unable to contact slurm controller"), error)


class Control(QueryTest):
    def test_hold_update_and_release(self):
        first, job = self.held(), self.cluster.sbatch("--begin=now+1hour", "--time=10", "--array=0-1", script="true")
        self.cluster.run("scontrol", "hold", job)
        settings = ["TimeLimit+=5", "ArrayTaskThrottle=1", "StartTime=now", f"Dependency=afterany:{first}"]
        self.cluster.run("scontrol", "update", "job", job, *settings)
        expected = f"0-1%1 15:00 JobHeldUser afterany:{first}(unfulfilled)"
        self.assertEqual(self.cluster.out("squeue", "-h", "-j", job, "-o", "%K %l %r %E"), expected)
        self.assertIn("apply to all tasks", self.cluster.refused("scontrol", "release", f"{job}_1"))
        self.cluster.run("scontrol", "release", f"{first},{job}")
        self.wait_for_lines(["COMPLETED"] * 2, "sacct", "-nXP", "-j", job, "-o", "State")

    def test_a_task_that_requeues_its_own_id_leaves_the_other_tasks_alone(self):
        script = """
            if [ $SLURM_ARRAY_TASK_ID = 0 ] && [ ! -e requeued ]; then
                until [ "$(sacct -nXP -j ${SLURM_JOB_ID}_1 -o State)" = COMPLETED ]; do sleep 0.1; done
                touch requeued; scontrol requeue $SLURM_JOB_ID; sleep 1000
            fi"""
        job = self.cluster.sbatch("--array=0-1", script=script)
        columns = "JobArrayID: ,StateCompact: ,RestartCnt:"
        self.wait_for_lines([f"{job}_0 CD 1", f"{job}_1 CD 0"], "squeue", "-h", "-tall", "-j", job, "-O", columns)

    def test_requeuehold_stops_a_job_until_it_is_released(self):
        job = self.running()
        self.cluster.run("scontrol", "requeuehold", job)
        self.wait_for_lines(["PD JobHeldUser"], "squeue", "-h", "-j", job, "-o", "%t %r")

    def test_cancelling_by_state_spares_the_other_tasks(self):
        job = self.running("--array=0-3%1")
        self.cluster.run("scancel", "--state=PENDING", job)
        self.assertEqual(self.lines("squeue", "-h", "-o", "%i %t"), [f"{job}_0 R"])

    def test_a_step_can_be_cancelled_without_its_job(self):
        job = self.cluster.sbatch(script="srun sh -c 'echo ready >ready; exec sleep 1000'; echo $? >status")
        self.cluster.wait_for_text("ready", "ready")
        self.cluster.run("scancel", f"{job}.0")
        self.cluster.wait_for_text("status", "137")
        self.wait_for_lines(["COMPLETED"], "sacct", "-nXP", "-j", job, "-o", "State")

    def test_a_drained_node_shows_its_reason(self):
        self.cluster.run("scontrol", "update", "NodeName=worker-2", "State=DRAIN", "Reason=bad disk")
        self.addCleanup(self.cluster.run, "scontrol", "update", "NodeName=worker-2", "State=RESUME")
        self.assertEqual(self.lines("sinfo", "-h", "-o", "%t %N %C"), ["drain worker-2 0/0/4/4", "idle worker-1 0/4/0/4"])
        self.assertEqual(self.lines("sinfo", "-hR", "-o", "%E|%N"), ["bad disk|worker-2"])
        self.assertIn("State=IDLE+DRAIN", self.cluster.out("scontrol", "show", "node", "worker-2"))

    def test_users_see_and_cancel_only_what_they_may(self):
        ann, bob = self.cluster.token("ann"), self.cluster.token("bob")
        job = self.held("--comment=secret", "--output=secret.out", token=ann)
        own = self.held(token=bob)
        self.assertEqual(self.lines("squeue", "-h", "--me", "-o", "%i %u", token=bob), [f"{own} bob"])
        self.assertIn("Access/permission denied", self.cluster.refused("scancel", job, token=bob))
        self.assertIn("Access/permission denied", self.cluster.refused("scontrol", "write", "batch_script", job, "-", token=bob))
        for command in (["scontrol", "show", "job", job], ["squeue", "-j", job, "-o", "%all"], ["sacct", "-Pj", job, "-o", "all"]):
            for text in ("secret", str(self.cluster.cwd)):
                self.assertIn(text, self.cluster.out(*command, token=ann))
                self.assertNotIn(text, self.cluster.out(*command, token=bob))

        self.cluster.drigs("settings", "set", "--private-jobs", "off")
        self.addCleanup(self.cluster.drigs, "settings", "set", "--private-jobs", "on")
        # A controller reads the setting from its own state, which can lag behind the leader's.
        wait_for("the setting", lambda: "secret" in self.cluster.out("scontrol", "show", "job", job, token=bob))


class UnresolvableNames(unittest.TestCase):
    def test_nodes_are_shown_by_address_and_accepted_by_either_name(self):
        with SlurmCluster(controllers=1, resolvable=False) as cluster:
            self.assertEqual(cluster.out("sinfo", "-h", "-o", "%N"), "10.77.1.2,10.77.2.2")
            job = cluster.sbatch("--nodelist=worker-2", script="sleep 1000")
            cluster.wait_for_state(job, "RUNNING")
            for name in ("worker-2", "10.77.2.2"):
                self.assertEqual(cluster.out("squeue", "-h", "-w", name, "-o", "%i %B"), f"{job} 10.77.2.2")


if __name__ == "__main__":
    unittest.main()
