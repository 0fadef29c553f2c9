"""A job gets a GPU only if a new process of its account can start CUDA there, and a doubt takes no GPU out of service."""

import contextlib
import json
import pwd
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import DRIGS, wait_for
from fake_driver import LIBRARIES, Driver, card
from project_helpers import on
from test_accounts import PRIVATE_FILES

CONTEXT = "cuDevicePrimaryCtxRetain"
TRAIN = ["--", "/usr/bin/python3", "-c", "import ctypes; exit(ctypes.CDLL('libcuda.so.1').cuInit(0) != 0)"]


class DriverTest(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def machine(self, gpus, *args, prepare=lambda driver: None, **state):
        worker = self.cluster.add_worker(["--gpus", "auto", "--label", f"test={self.id()[-40:]}", *args], start=False)
        self.addCleanup(worker.destroy)
        prepare(driver := Driver(self.cluster, worker, gpus, **state))
        worker.start()
        self.cluster.wait_for_worker(worker)
        wait_for("the GPUs", driver.views)
        return driver

    def problems(self, driver):
        return " ".join(it["cause"] for it in self.cluster.json("status")["problems"] if it["machine"] == driver.worker.name)

    def wait_for_problem(self, driver, text):
        wait_for(lambda: f"{text!r} in {self.problems(driver)!r}", lambda: text in self.problems(driver))

    def hold(self, driver):
        job = self.cluster.submit(*on(driver.worker), "-G", 1, "--", "sleep", 600)
        self.cluster.wait_for_state(job, "RUNNING")
        return job

    def use(self, driver, gpus, **options):
        self.cluster.drigs("run", *on(driver.worker), "-G", gpus, *TRAIN, **options)

    def self_test(self, driver, *args):
        command = [*driver.worker.prefix, DRIGS, "doctor", "--self-test", "--name", driver.worker.name, *args, "-o", "json"]
        done = self.cluster.run(*command, env={"LD_LIBRARY_PATH": str(driver.dir)}, check=False)
        for secret in self.cluster.secret, driver.worker.name, "10.77.", "GPU-":
            self.assertNotIn(secret, done.stdout)
        checks = json.loads(done.stdout)
        self.assertEqual(done.returncode, any(it["status"] == "error" for it in checks))
        return "\n".join(f"{it['status']} {it['name']} {it['message']}" for it in checks)


class Checks(DriverTest):
    def test_definite_errors_quarantine_until_cuda_starts_again(self):
        driver = self.machine([card(), card()])
        for code in 3, 34, 100, 802, 803, 804:
            driver.install(faults={"cuInit": {"code": code}})
            driver.wait_for("QQ", f"error {code})")
        for code in 46, 102, 214, 220:
            driver.install(faults={CONTEXT: {"code": code, "gpus": [1]}})
            driver.wait_for("HQ", f"error {code})")
        driver.set()
        driver.wait_for("HH")

    def test_an_unknown_error_quarantines_until_a_check_passes(self):
        """ollama/ollama#8638, Project-HAMi/HAMi#264"""
        driver = self.machine([card()], faults={"cuInit": {"code": 2}})
        self.wait_for_problem(driver, "stays in service")
        driver.install(faults={"cuInit": {"code": 999}})
        driver.wait_for("Q", "modprobe nvidia_uvm")
        driver.install(faults={CONTEXT: {"code": 2}})
        self.cluster.drigs("run", *on(driver.worker), "--", "sleep", 3)
        driver.wait_for("Q", "modprobe nvidia_uvm")
        driver.install()
        self.use(driver, 1)

    def test_a_removed_driver_quarantines_until_it_is_back(self):
        """An unattended upgrade can remove the packages (NVIDIA/k8s-device-plugin#98), and the worker's own NVML stays loaded."""
        driver = self.machine([card(), card()])
        job = self.hold(driver)
        for names in LIBRARIES, ["libcuda.so.1"]:
            for name in names:
                (driver.dir / name).unlink()
            driver.wait_for("QQ", "install the NVIDIA driver again")
            self.cluster.drigs("run", *on(driver.worker), "--", "true")
            driver.install()
            driver.wait_for("HH")
        self.assertEqual(self.cluster.state(job), "RUNNING")
        self.use(driver, 1)

    def test_a_worker_that_never_found_cuda_stays_in_service(self):
        driver = self.machine([card()], prepare=lambda it: (it.dir / "libcuda.so.1").unlink())
        self.wait_for_problem(driver, "stays in service")
        self.cluster.drigs("run", *on(driver.worker), "-G", 1, "--", "true")

    def test_the_check_loads_a_missing_module_as_root(self):
        """NixOS/nixpkgs#334180"""

        def prepare(driver):
            driver.worker.shell(PRIVATE_FILES.format(driver.worker.dir / "etc"))
            (driver.dir / "no-uvm").touch()

        driver = self.machine([card()], "--run-as", "per-user", prepare=prepare)
        self.use(driver, 1, token=self.cluster.token("eve"))
        self.assertNotIn("999", self.cluster.drigs("events", "--worker", driver.worker.name).stdout)

    def test_modes(self):
        """A fabric that is "not supported" is no fault (leptonai/gpud#1147, #1206); one that is stuck is (NVIDIA/NVSentinel#883)."""
        exclusive = card(compute_mode=3, processes=[{"pid": 77, "ghost": True, "memory": 1 << 20}])
        driver = self.machine([card(compute_mode=2), exclusive, *(card(fabric=it) for it in [(0, 0), (3, 0), (2, 0), (3, 999)])])
        self.use(driver, 5)
        driver.wait_for("QHHHHH", "nvidia-smi -c DEFAULT")
        self.assertNotIn("may not start", self.problems(driver))
        driver.install(faults={CONTEXT: {"code": 999}})
        driver.wait_for("QHHHQQ", "nvidia-fabricmanager")

    def test_a_doubt_is_only_a_warning(self):
        driver = self.machine([card()], faults={CONTEXT: {"code": 999}})
        self.wait_for_problem(driver, "error 999")
        # nebius/soperator#2684
        (driver.dir / "empty").touch()
        (driver.dir / "empty").rename(driver.dir / "libcuda.so.1")
        self.wait_for_problem(driver, "file too short")
        driver.install(faults={CONTEXT: {"hang_ms": 600_000}})
        self.wait_for_problem(driver, "no answer within")
        self.use(driver, 1)
        self.assertNotIn("QUARANTINED", self.cluster.drigs("events", "--worker", driver.worker.name).stdout)

    def test_a_job_survives_two_broken_drivers_without_a_retry(self):
        broken, good = ([self.machine([card(gib=it)]) for it in (16, 20)], self.machine([card()]))
        for driver in broken:
            self.use(driver, 1)
            driver.set(faults={"cuInit": {"code": 803}})
        job = self.cluster.submit("-l", f"test={self.id()[-40:]}", "-G", 1, *TRAIN)
        self.cluster.wait_for_state(job, "COMPLETED")
        task = self.cluster.json("inspect", job)["task_list"][0]
        self.assertEqual((task["attempt"], task["worker_names"]), (3, [good.worker.name]))
        self.cluster.wait_for_state(self.cluster.submit(*on(good.worker), "-G", 1, "--", "false"), "FAILED")

    def test_a_held_gpu_gets_no_context(self):
        """ComputationalRadiationPhysics/picongpu#860"""
        driver = self.machine([card(), card()])
        job = self.hold(driver)
        before = driver.contexts(0)
        driver.install(faults={"cuInit": {"code": 802}})
        driver.wait_for("QQ", "nvidia-fabricmanager")
        driver.install(faults={CONTEXT: {"code": 214}})
        driver.wait_for("HQ")
        driver.install(faults={"cuInit": {"code": 803}, "nvmlInit_v2": {"code": 18}, "nvmlInitWithFlags": {"code": 18}})
        driver.wait_for("QQ", "reboot")
        driver.install()
        driver.wait_for("QH")
        self.assertEqual((driver.contexts(0), self.cluster.state(job)), (before, "RUNNING"))
        self.cluster.drigs("cancel", job)
        driver.wait_for("HH")

    def test_an_admin_turns_it_off(self):
        broken = {"faults": {CONTEXT: {"code": 802}}}
        self.use(self.machine([card()], "--cuda-check", "false", **broken), 1)
        (driver := self.machine([card()], **broken)).wait_for("Q")
        self.addCleanup(self.cluster.drigs, "settings", "set", "--cuda-check", "true")
        self.cluster.drigs("settings", "set", "--cuda-check", "false")
        self.use(driver, 1)

    def test_jobs_and_the_check_get_the_group_of_the_device_nodes(self):
        """NVIDIA/nvidia-docker#1608"""

        def machine(group):
            def prepare(driver):
                driver.worker.shell(PRIVATE_FILES.format(driver.worker.dir / "etc"))
                driver.add_nodes(0o660, group)

            return self.machine([card()], "--run-as", "per-user", prepare=prepare)

        driver, token = machine(4444), self.cluster.token("ann")
        self.use(driver, 1, token=token)
        self.assertEqual(set(driver.contexts(0)), {pwd.getpwnam("nobody").pw_uid})
        self.assertNotIn("4444", self.cluster.drigs("run", *on(driver.worker), "--", "id", "-G", token=token).stdout.split())
        machine(0).wait_for("Q", "may open /dev/nvidia")


class Administration(DriverTest):
    def test_withheld_gpus_get_no_jobs_and_are_no_problem(self):
        cluster, driver = self.cluster, self.machine([card(), card(), card()], "--withhold-gpus", "0")
        name, job = driver.worker.name, self.hold(driver)
        self.assertIn("has no GPU `7`", cluster.error("worker", "drain", name, "--gpu", "2,7"))
        self.assertIn("--withhold-gpus", cluster.error("worker", "resume", name, "--gpu", "0"))
        self.assertIn("admin", cluster.error("worker", "drain", name, "--gpu", "2", token=cluster.token("bob")))
        cluster.drigs("worker", "drain", name, "--gpu", f"1,{driver.gpus[2]['uuid']}", "--reason", "noisy fan")
        waiting = cluster.submit(*on(driver.worker), "-G", 1, *TRAIN)
        driver.worker.kill()
        driver.worker.start()
        cluster.drigs("run", *on(driver.worker), "--", "true")
        self.assertIn("withheld: noisy fan", cluster.drigs("explain", waiting).stdout)
        self.assertEqual((cluster.state(job), self.problems(driver), driver.contexts(0)), ("RUNNING", "", []))
        cluster.drigs("worker", "resume", name, "--gpu", "gpu-2")
        cluster.wait_for_state(waiting, "COMPLETED")
        self.assertEqual(cluster.json("inspect", waiting)["task_list"][0]["attempt"], 1)
        self.wait_for_problem(self.machine([card()], "--withhold-gpus", "3"), "names `3`")

    def test_maintenance_closes_the_driver_and_clears_old_errors(self):
        cluster, driver = self.cluster, self.machine([card(), card()])
        name, job = driver.worker.name, self.hold(driver)

        def is_open():
            for pid in driver.worker.pids():
                with contextlib.suppress(OSError):
                    if str(driver.dir) in Path(f"/proc/{pid}/maps").read_text():
                        return True
            return False

        driver.gpus[1]["xids"] = [79]
        driver.set()
        driver.wait_for("HQ", "drigs worker maintain")
        command = cluster.spawn(DRIGS, "worker", "maintain", name)
        wait_for("the drain", lambda: "DRAINING" in cluster.drigs("workers").stdout)
        self.assertTrue(is_open() and command.poll() is None)
        cluster.drigs("cancel", job)
        self.assertEqual((command.wait(), is_open()), (0, False))
        cluster.drigs("worker", "drain", name, "--reason", "until noon")
        self.assertIn("maintain): until noon", json.dumps(cluster.json("workers")))
        driver.install(cuda=13000)
        cluster.drigs("worker", "resume", name)
        cluster.drigs("run", *on(driver.worker), "-G", 2, "--min-cuda", 13, *TRAIN)

    def test_a_worker_that_fails_an_array_is_avoided_and_listed(self):
        bad, _ = self.machine([card(gib=16)]), self.machine([card(), card()])
        # One task never ends, so that the array runs elsewhere at every failure, also between two of the short tasks.
        script = f'[ "$DRIGS_WORKER_ID" != {bad.worker.name} ] && if mkdir /var/tmp/first; then sleep 600; else sleep 4; fi'
        job = self.cluster.submit("-l", f"test={self.id()[-40:]}", "-G", 1, "-a", "0-99", "--", "sh", "-c", script)
        self.wait_for_problem(bad, f"job {job} avoids it")
        self.use(bad, 1)
        self.assertLessEqual(self.cluster.json("inspect", job)["tasks"]["failed"], 7)

    def test_programs_outside_drigs_are_named_without_arguments(self):
        cluster, driver = self.cluster, self.machine([card()])
        code = (
            "import os, sys, time; open('/proc/self/comm', 'w').write(sys.argv[1]); "
            f"open(f'{driver.dir}/procs/{{os.getpid()}}', 'w').write('0 ' + sys.argv[2]); os.setuid(65534); time.sleep(600)"
        )
        for name, gib in ("pt_main_thread", 4), ("pt_main_thread", 4), ("a\x1b[2J hunter2", 6):
            cluster.spawn(*driver.worker.prefix, "/usr/bin/python3", "-c", code, name, gib << 30, "--key=hunter2")
        expected = [("nobody", Path("/usr/bin/python3").resolve().name), ("nobody", "a?[2J")]
        wait_for(driver.views, lambda: [(it["account"], it["program"]) for it in driver.views()[0]["foreign_programs"]] == expected)
        job = cluster.submit(*on(driver.worker), "-G", 1, "--", "true")
        for command in ["gpus"], ["explain", job]:
            shown = " ".join(cluster.drigs(*command).stdout.split())
            self.assertIn("nobody's a?[2J since ", shown)
            self.assertNotIn("hunter2", shown)
        self.assertNotIn("foreign_programs", cluster.drigs("gpus", "-o", "csv").stdout)

    def test_nccl_conf_wins_over_the_default_but_not_over_the_job(self):
        worker = self.machine([card()], prepare=lambda it: it.worker.shell(PRIVATE_FILES.format(it.worker.dir / "etc"))).worker

        def interface(*args):
            job = [*on(worker), "--backend", "distributed", "-G", 1, *args, "--", "printenv", "NCCL_SOCKET_IFNAME"]
            return self.cluster.drigs("run", *job).stdout.split()[-1]

        self.assertEqual(interface(), "=eth0")
        worker.shell("printf '#NCCL_SOCKET_IFNAME=no\\nNCCL_SOCKET_IFNAME==ib0\\n' >/etc/nccl.conf")
        self.assertEqual(interface(), "=ib0")
        worker.shell(f"cd {worker.dir}; echo NCCL_SOCKET_IFNAME=ib1 >.nccl.conf; echo NCCL_SOCKET_IFNAME=ib2 >other")
        self.assertEqual(interface(), "ib1")
        self.assertEqual(interface("-e", f"NCCL_CONF_FILE={worker.dir}/other"), "ib2")
        self.assertEqual(interface("-e", "NCCL_SOCKET_IFNAME==eth0"), "=eth0")


class SelfTest(DriverTest):
    def test_a_working_machine_passes_and_a_busy_gpu_is_left_alone(self):
        driver = self.machine([card(), card(), card("NVIDIA T400", 2)], prepare=lambda it: it.add_nodes(0o666))
        self.hold(driver)
        before, report = driver.contexts(0), self.self_test(driver)
        each = [f"ok {name} gpu-{gpu}" for name in ("card", "isolation", "vram", "pause") for gpu in (1, 2)]
        for line in ("skipped card gpu-0 is in use", *each, "ok video", "ok vram-limit", "ok sweeper"):
            self.assertIn(line, report)
        self.assertEqual(driver.contexts(0), before)

    def test_mps_may_enforce_the_share(self):
        def start_mps(driver):
            driver.worker.env["CUDA_MPS_PIPE_DIRECTORY"] = str(driver.dir)
            (driver.dir / "control").touch()

        report = self.self_test(self.machine([card()], prepare=start_mps))
        self.assertRegex(report, "ok vram-limit .* by MPS")
        self.assertNotRegex(report, "(?m)^error")

    def test_faults_are_reported(self):
        driver = self.machine([card(), card()], "--vram-guard", "off")
        self.assertRegex(self.self_test(driver), r"(?s)warning isolation .* saw 2 devices.*skipped vram-limit")
        driver.set(faults={"cuMemcpyDtoH_v2": {"code": 719}})
        self.assertRegex(self.self_test(driver), "error card .*cuMemcpyDtoH_v2 returned error 719")
