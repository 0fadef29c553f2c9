"""Memory, processes and temporary files on a machine that users share, and what a removed user leaves there."""

from drigs_testing import careless, wait_for
from drigs_testing.machines import DIR, MachinesTest
from drigs_testing.small_machines import LIMITS, SmallMachine

# A manager listens on a socket below TMPDIR, and a pool needs /dev/shm.
MULTIPROCESSING = careless.python("import multiprocessing as m; print(m.Manager().list(m.Pool(2).map(abs, [-7])))")


def shell(client, script, *flags):
    return client.drigs("run", *flags, "--", "sh", "-ec", script).stdout


class Sharing(MachinesTest):
    def setUp(self):
        super().setUp()
        (self.a,) = self.lab("a", kind=SmallMachine)
        self.ann, self.bob = map(self.a.add_user, ("ann", "bob"))

    def test_a_job_within_its_request_keeps_its_memory_and_processes(self):
        a, ann, bob = self.a, self.ann, self.bob
        script = f"{careless.HOLD_MEMORY} 700 900 & while :; do kill -0 $!; sleep 0.2; done"
        careful = ann.submit("--mem", "900M", "--", "sh", "-ec", script)
        ann.wait_for_output(careful, "loaded")
        bob.drigs("run", "--", "sh", "-c", careless.LOADERS, check=False)
        self.assertIn("OOM killer", bob.error("run", "--", "sh", "-c", f"exec {careless.HOLD_MEMORY} 1200 1"))
        self.assertIn("was refused a process or thread", bob.error("run", "--", "sh", "-c", careless.THREADS))
        for kind in ("memory", "processes"):
            a.wait_for_problem(kind, "a")
        self.assertEqual((ann.state(careful), ann.drigs("logs", careful).stdout), ("RUNNING", "loaded\n"))

        def loses_its_memory_to_a_program_outside_drigs():
            a.run("sh", "-c", careless.LOADERS.replace("24", "16").replace(" 4 &", " 15 &"))
            return ann.json("inspect", careful)["task_list"][0]["attempt"] > 1

        # On a busy machine, the program's first processes can end before the last have their memory.
        wait_for("a second attempt without a retry", loses_its_memory_to_a_program_outside_drigs)

    def test_jobs_have_their_limits_after_a_failed_start(self):
        a, ann = self.a, self.ann

        def check_limits_after(fault, repair="true", limit=1536 << 20):
            def failures():
                return a.log.read_text().count("marking the worker unhealthy")

            before = failures()
            a.shell(fault)
            job = ann.submit("--", "grep", "/drigs-", "/proc/self/cgroup")
            wait_for("the start to fail", lambda: failures() > before)
            a.shell(repair)
            ann.drigs("wait", job, check=False)
            groups = ann.drigs("logs", job).stdout
            for kind in LIMITS:
                self.assertRegex(groups, rf"\b{kind}\b")
            self.assertEqual(int(a.shell("head /sys/fs/cgroup/memory/drigs-*/memory.limit_in_bytes")), limit)

        check_limits_after("rmdir /sys/fs/cgroup/memory/drigs-*")
        # The detection of cgroups runs `cat`, which now fails to start as on a machine without free processes.
        a.shell("mount --bind /dev/null $(command -v cat)")
        # A lowered limit must stay, or a growing job would stall the machine.
        a.shell("echo 1G | tee /sys/fs/cgroup/memory/drigs-*/memory.limit_in_bytes")
        check_limits_after(f"chattr +i {DIR}/worker/attempts", f"chattr -i {DIR}/worker/attempts", limit=1 << 30)

    def test_jobs_have_their_limits_after_a_worker_restart_without_free_memory(self):
        self.a.shell("cd /sys/fs/cgroup/memory/drigs-*; cat memory.usage_in_bytes >memory.limit_in_bytes")
        self.a.shell("cd /sys/fs/cgroup/memory/drigs-*; for n in $(seq 1000); do mkdir filler$n || exit 0; done; exit 1")
        self.a.shell("pkill -KILL -of '^[^ ]*drigs worker'")
        self.assertRegex(shell(self.ann, "cat /proc/self/cgroup"), "memory:/drigs-")

    def test_an_attempt_has_its_own_temporary_directories(self):
        a, ann, bob = self.a, self.ann, self.bob
        job = ann.submit("--", "sh", "-ec", f"echo plum | tee /dev/shm/x >$TMPDIR/x; {MULTIPROCESSING}; sleep 900")
        ann.wait_for_output(job, "[7]")
        self.assertEqual(ann.drigs("exec", job, "--", "sh", "-c", "cat /dev/shm/x $TMPDIR/x").stdout, "plum\nplum\n")
        self.assertEqual(shell(bob, "ls /dev/shm; ! cat /tmp/*/x 2>/dev/null"), "")
        self.assertEqual(shell(bob, "echo $TMPDIR", "-e", "TMPDIR=/var/tmp"), "/var/tmp\n")
        shell(bob, f"cd $TMPDIR; {careless.DEEP}; {careless.ODD}")
        bob.wait_for_state(bob.submit("--array", "0-29%2", "--", "sh", "-ec", "mkdir /dev/shm/x $TMPDIR/x"), "COMPLETED")
        ann.drigs("cancel", job)
        wait_for("the directories to go", lambda: not a.shell("find /tmp /dev/shm -maxdepth 1 -name 'drigs-tmp-*' -o -name x"))

        a.drigs("settings", "set", "--protection", "false")
        self.assertIn("drigs settings set --protection true", a.drigs("status", check=False).stdout)
        self.assertEqual(shell(ann, "echo plum >/dev/shm/x; echo ${TMPDIR-none}", "--mem", "2G"), "none\n")
        self.assertEqual(shell(bob, "cat /dev/shm/x"), "plum\n")

        large = ann.submit("--mem", "1700M", "--", "sh", "-c", f"{careless.HOLD_MEMORY} 1550 900")
        ann.wait_for_output(large, "loaded")
        a.drigs("settings", "set", "--protection", "true")
        wait_for("the worker to try the limit", lambda: "cannot limit the jobs together" in a.log.read_text())
        ann.drigs("cancel", large)
        wait_for("the limit", lambda: int(a.shell("cat /sys/fs/cgroup/memory/drigs-*/memory.limit_in_bytes")) == 1536 << 20, interval=2)

    def test_the_next_person_with_a_name_gets_nothing(self):
        a, ann, bob = self.a, self.ann, self.bob
        self.assertIn("existing account `pat` on a", a.drigs("user", "create", "pat").stderr)
        for client, word in ((ann, "plum-pie"), (bob, "pear-pie")):
            client.run("sh", "-ec", f"echo {word} | tee code >data; drigs dataset create study data; echo hidden | drigs secret set KEY")
            client.drigs("dataset", "create", "web", "--shared", "--command", f"echo {word} >page")
            uses = "--files code --dataset study --dataset web --secret KEY --artifacts out --checkpoint-sync".split()
            shell(client, f"mkdir ~/.cache; echo {word} | tee out ~/notes ~/.cache/x $DRIGS_CHECKPOINT_DIR/x $TMPDIR/x", *uses)
        shared = shell(ann, "echo $DRIGS_DATASET_WEB", "--dataset", "web").strip()
        shell(ann, f"test -e {shared}/page; ! chmod u+w {shared}/page")
        for _ in range(25):
            ann.submit("--hold", "--", "echo", "plum-pie")

        def files_with(word):
            return a.shell(f"grep -rlD skip {word} {DIR}/worker /var/lib/drigs-users /tmp || true")

        self.assertTrue(files_with("plum-pie"))
        a.drigs("user", "delete", "ann", "--yes")
        ann = a.add_user("ann")
        shell(ann, "echo new >~/kept")
        self.assertEqual(files_with("plum-pie"), "")
        self.assertIn("drigs-bob/notes", files_with("pear-pie"))
        for command in ("inspect 1", "inspect 5", "logs 1", "explain 1", "jobs -a", "dataset list", "secret list", "cp 1:out -"):
            printed = ann.drigs("-o", "json", *command.split(), check=False)
            self.assertNotIn("plum", printed.stdout + printed.stderr, command)
        for command in ("rerun 1", "requeue 1", "cp 1:out .", "run --dataset study -- true", "run --secret KEY -- true"):
            ann.error(*command.split())
        for command in ("rerun", "logs"):
            self.assertIn("deleted with its user", a.error(command, 1))
        self.assertIn("no model `typo`", a.error("settings", "set", "--release-model", "typo"))
        a.shell("sync -f /var/lib")
        a.cut_power()
        a.power_on()
        a.wait_for_roles(a="voter")
        self.assertEqual(shell(ann, "cat ~/kept"), "new\n")
