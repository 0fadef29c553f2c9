"""A job gets all of the GPU that it gets by hand, and a slow driver costs it nothing but time."""

import os
import subprocess
import time

import test_cuda_health
from docker_worker import add_docker_worker
from drigs_testing import wait_for
from fake_driver import Driver, card
from project_helpers import on

# Takes 20 GiB, or fails as PyTorch does. The arguments are the seconds for which it runs, and its exit code.
TRAIN = """import ctypes, os, sys, time
cuda, context = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p()
assert not (cuda.cuInit(0) or cuda.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0) or cuda.cuCtxSetCurrent(context))
if cuda.cuMemAlloc_v2(ctypes.byref(ctypes.c_uint64()), ctypes.c_size_t(20 << 30)):
    sys.exit("CUDA error: out of memory")
print(os.getpid(), flush=True)
time.sleep(float(sys.argv[1]))
sys.exit(int(sys.argv[2]))"""
DECODE = """import ctypes, sys
code = ctypes.CDLL("libnvcuvid.so.1").cuvidGetDecoderCaps(None)
sys.exit(code and f"cuvidGetDecoderCaps failed with error {code}")"""


class SlowDrivers(test_cuda_health.DriverTest):
    def train(self, driver, seconds, code, *args):
        return self.cluster.submit(*on(driver.worker), "-G", 1, *args, "--", "/usr/bin/python3", "-c", TRAIN, seconds, code)

    def assert_ends(self, job, state, reason):
        self.cluster.wait_for_state(job, state)
        for task in self.cluster.json("inspect", job)["task_list"]:
            self.assertEqual((task["attempt"], task["ended"]["reason"]), (1, reason))

    def assert_no_quarantine(self, driver):
        self.assertNotIn("QUARANTINED", self.cluster.drigs("events", "--worker", driver.worker.name).stdout)
        self.assertEqual(self.problems(driver), "")

    def test_vram_that_is_freed_slowly_fails_no_job(self):
        """instructlab/instructlab#1986, ollama/ollama#7654"""
        driver = self.machine([card()], delays={"free_ms": [4000, 5000]})
        short, failing = self.train(driver, 0, 0, "-a", "0-2"), self.train(driver, 2, 1)
        driver.wait_for("O", "waiting: the driver has not yet freed")
        self.assert_ends(short, "COMPLETED", "SUCCESS")
        self.assert_ends(failing, "FAILED", "EXIT")
        driver.wait_for("H")
        self.assert_no_quarantine(driver)

    def test_slow_contexts_and_readings_take_no_card_away(self):
        """rapidsai/dask-cuda#198, NordicHPC/sonar#92"""
        driver = self.machine([card() for _ in range(6)], delays={"context_ms": [1000, 1500], "reading_ms": [0, 6000], "seed": 3})
        self.assert_ends(self.train(driver, 0, 0, "-a", "0-5"), "COMPLETED", "SUCCESS")
        self.assert_no_quarantine(driver)

    def test_the_cards_of_a_starting_driver_wait_and_say_why(self):
        """NVIDIA/nvidia-docker#723, getainode/ainode#238"""
        driver = self.machine([card(), card()])
        driver.worker.kill()
        driver.set(delays={"start_ms": [12_000, 12_000]})
        driver.worker.start()
        driver.wait_for("OO", "nvidia-persistenced")
        job = self.train(driver, 0, 0)
        self.assertIn("waiting: the NVIDIA driver is starting", self.cluster.drigs("explain", job).stdout)
        self.assert_ends(job, "COMPLETED", "SUCCESS")
        self.assert_no_quarantine(driver)

    def test_a_process_that_is_held_up_stops_nothing_else(self):
        """mej/nhc#156. A FIFO stands for the files that need the process's memory lock."""
        driver = self.machine([card(), card()])
        os.mkfifo(driver.dir / "blocked")
        held = self.train(driver, 600, 0)
        pid = wait_for("the job's pid", lambda: self.cluster.drigs("logs", held, check=False).stdout.strip())
        driver.worker.shell(f"for it in environ cmdline smaps_rollup; do mount --bind {driver.dir}/blocked /proc/{pid}/$it; done")
        time.sleep(2)
        other = self.train(driver, 600, 0)
        expected = [(20 << 30, 0)] * 2
        wait_for(driver.views, lambda: [(it["used_memory_bytes"], it["foreign_memory_bytes"]) for it in driver.views()] == expected)
        for job in held, other:
            self.cluster.drigs("cancel", job)
            self.cluster.wait_for_state(job, "CANCELLED")
        self.assert_no_quarantine(driver)

    def test_a_video_job_can_leave_the_filter_but_not_the_guard(self):
        """NVIDIA/nvidia-container-toolkit#1249, NVIDIA/open-gpu-kernel-modules#826"""
        driver = self.machine([card(), card()], prepare=lambda it: it.add_nodes(0o666), driver="570.86.16")
        decode = ["--", "/usr/bin/python3", "-c", DECODE]
        self.assertIn("try --no-device-filter", self.cluster.drigs("run", *on(driver.worker), "-G", 1, *decode, check=False).stderr)
        self.cluster.drigs("run", *on(driver.worker), "-G", 2, *decode)
        self.cluster.drigs("run", *on(driver.worker), "-G", 1, "--no-device-filter", *decode)
        self.assertRegex(self.self_test(driver), "warning video .*needs the other GPUs")
        other = f"CUDA_VISIBLE_DEVICES=$((1 - CUDA_VISIBLE_DEVICES)) exec /usr/bin/python3 -c '{TRAIN}' 600 0"
        job = self.cluster.submit(*on(driver.worker), "-G", 1, "--no-device-filter", "--", "sh", "-c", other)
        self.assert_ends(job, "FAILED", "VRAM_LIMIT")

        for gpu in driver.gpus:
            gpu["processes"] = [{"pid": 77, "ghost": True, "memory": None}]
        driver.set(driver="570.86.16")
        driver.wait_for("HH", "not enforced")
        refused = self.cluster.drigs("run", *on(driver.worker), "-G", 1, "--no-device-filter", *decode, check=False)
        self.assertIn("Ask for all of this worker's GPUs", refused.stderr)

    def test_a_container_with_a_gpu_may_make_the_numa_calls_of_nccl(self):
        """vllm-project/vllm#24016"""
        drivers = []
        worker = add_docker_worker(self.cluster, ["--gpus", "auto"], lambda it: drivers.append(Driver(self.cluster, it, [card()])))
        image = "tar ch bin -C / usr/bin/perl $(ldd /usr/bin/perl | grep -o '/lib[^ ]*' | cut -c2-) | docker import - perl"
        subprocess.run(["sh", "-ec", image], env=worker.env, cwd=worker.dir, check=True, capture_output=True)
        self.cluster.wait_for_worker(worker)
        wait_for("the GPU", drivers[0].views)
        self.assertRegex(self.self_test(drivers[0], "--image", "perl"), "ok container .*\nok numa ")
