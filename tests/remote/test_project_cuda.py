"""A project runs only on GPUs and drivers that its installed packages can use."""

import struct
import subprocess
import tempfile
from pathlib import Path

from fake_driver import Driver, card
from project_helpers import ProjectTest, on, sh

PTX, BINARY = 1, 2


def library(*containers):
    """Returns an ELF file with GPU code. Each container is a list of (kind, architecture)."""
    data = b""
    for container in containers:
        entries = b"".join(struct.pack("<HHIQ12xI32x8x", kind, 0x101, 64, 8, target) for kind, target in container)
        data += struct.pack("<IHHQ", 0xBA55ED50, 1, 16, len(entries)) + entries
    source = f'__attribute__((section(".nv_fatbin"))) const unsigned char code[] = {{{",".join(map(str, data))}}};'
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["cc", "-shared", "-xc", "-"], input=source, text=True, cwd=directory, check=True)
        return Path(directory, "a.out").read_bytes()


class CudaPackages(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # Best fit tries them in this order.
        cls.cards = [card("old driver", 12), card("V100", 16, (7, 0)), card("4090", 24), card("5090", 32, (12, 0))]
        cls.old, _ = (cls.add_machine(cls.cards[:1], 12040), cls.add_machine(cls.cards[1:], 13000))

    @classmethod
    def add_machine(cls, gpus, cuda):
        worker = cls.add_worker("--gpus", "auto")
        worker.kill()
        driver = Driver(cls.cluster, worker, gpus, cuda=cuda)
        worker.start()
        driver.wait_for("H" * len(gpus))
        return worker

    def require(self, name, version, files=None):
        self.index.add_wheel(name, version, more=files)
        self.write_project({"requirements.txt": f"{name}>={version},<={version}"})

    def require_torch(self, version, cuda, code):
        self.require("torch", version, {"torch/version.py": f"cuda: Optional[str] = {cuda!r}\n", "torch/lib/libtorch_cuda.so": code})

    def submit(self, *args):
        # uv would reuse the index's earlier page.
        return self.cluster.submit("--project", "-e", "UV_NO_CACHE=1", "-G", *(args or [1]), *sh("echo got $NVIDIA_VISIBLE_DEVICES"))

    def card(self, *args):
        (uuid,) = self.got(self.submit(*args))
        return next(it["name"] for it in self.cards if it["uuid"] == uuid)

    def test_a_job_moves_to_a_driver_and_a_card_that_suit(self):
        self.require_torch("1", "13.0", library([(BINARY, 75)], [(BINARY, 86), (BINARY, 120)]))
        self.assertEqual(self.card(), "4090")
        message = self.start_failure(self.submit(1, *on(self.old)))
        self.assertRegex(message, "torch 1 is built for CUDA 13 and compute capability 7.5, 8.6, 12.0, .* only CUDA 12.4.*--min-cuda none")
        self.assertEqual(self.card(1, "--min-cuda", "none"), "old driver")
        self.finish(self.submit(0, *on(self.old)))

    def test_minor_versions_are_compatible_and_a_later_gpu_needs_ptx(self):
        self.require_torch("2", "12.6", library([(BINARY, 80), (BINARY, 90)]))
        self.assertEqual(self.card(), "old driver")
        self.assertIn("the worker's 5090 has 12.0", self.start_failure(self.submit("5090:1")))
        self.require("jax-cuda12-pjrt", "1", {"jax_plugins/xla_cuda12/xla_cuda_plugin.so": library([(BINARY, 90), (PTX, 90)])})
        self.assertEqual(self.card(), "5090")

    def test_without_readable_code_the_toolkit_decides(self):
        self.require("nvidia-cuda-runtime", "13.2")
        self.assertEqual(self.card(), "4090")
        self.require_torch("3", "12.4", library([(BINARY, 120)]).replace(b"\x50\xed\x55\xba", b"????"))
        self.assertEqual(self.card("V100:1"), "V100")
        self.start_failure(self.submit("5090:1"))
        self.require_torch("4", None, b"")
        self.assertEqual(self.card("5090:1"), "5090")

    def test_only_a_gpu_job_is_warned_of_a_framework_without_cuda(self):
        self.require_torch("5", None, b"")
        for args, is_warned in ([1], True), ([0], False), ([1, "--min-cuda", "none"], False):
            self.finish(job := self.submit(*args))
            self.assertEqual("torch 5 can use only the CPU" in self.logs(job), is_warned, args)
