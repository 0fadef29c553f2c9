"""The real wheels of PyTorch and JAX start exactly where their makers say that they run. Downloads about 15 GB, one package at a time."""

import json
import os
import unittest

from drigs_testing import Lab, wait_for
from project_helpers import tool

CARDS = {"1080": (6, 1), "V100": (7, 0), "4090": (8, 9), "5090": (12, 0)}
# The CUDA versions of drivers 570 and 580.
DRIVERS = {"12.8": 12080, "13.0": 13000}
# PyTorch's `torch.cuda.get_arch_list()`, and JAX's installation guide.
SUPPORTED = {
    "torch==2.5.1": {"12.8": "1080 V100 4090", "13.0": "1080 V100 4090"},
    "torch==2.8.0": {"12.8": "V100 4090 5090", "13.0": "V100 4090 5090"},
    "torch==2.16.0": {"12.8": "", "13.0": "4090 5090"},
    "jax[cuda12]==0.10.2": {"12.8": "1080 V100 4090 5090", "13.0": "1080 V100 4090 5090"},
    "jax[cuda13]==0.10.2": {"12.8": "", "13.0": "4090 5090"},
}
TIMEOUT = 3600
UV_SETTINGS = [f"--env={name}={value}" for name, value in os.environ.items() if name.startswith("UV_")]


def install_driver(lab, version):
    lab.drigs("worker", "maintain", "worker-1")
    path = lab.dir / "worker-1/nvml/state.json"
    state = json.loads(path.read_text())
    for gpu, (name, capability) in zip(state["gpus"], CARDS.items(), strict=True):
        gpu.update(name=name, capability=capability)
    path.write_text(json.dumps({**state, "cuda": DRIVERS[version]}))
    lab.drigs("worker", "resume", "worker-1")
    wait_for("the driver", lambda: lab.json("workers")[0]["labels"]["cuda-version"] == version)


class Wheels(unittest.TestCase):
    def starts(self, lab, file, card):
        done = lab.drigs(
            "run", "--strict", "--project-file", file, *UV_SETTINGS, "-G", f"{card}:1", "--", "true", check=False, timeout=TIMEOUT
        )
        if done.returncode:
            self.assertRegex(" ".join(done.stderr.split()), "is built for CUDA|the job needs CUDA")
        return done.returncode == 0

    def test_locked_and_unlocked(self):
        env = {**os.environ, "PATH": f"{tool('uv').parent}:{os.environ['PATH']}"}
        for package, supported in SUPPORTED.items():
            with self.subTest(package), Lab("--controllers=1", "--workers=1", "--fake-nvml", "--gpus=simulated:4xT4", env=env) as lab:
                lab.cwd = lab.dir / "project"
                lab.cwd.mkdir()
                (lab.cwd / "requirements.txt").write_text(package)
                project = f"[project]\nname = 'a'\nversion = '1'\nrequires-python = '==3.11.*'\ndependencies = {[package]}\n"
                (lab.cwd / "pyproject.toml").write_text(project)
                lab.run("uv", "lock", timeout=TIMEOUT)
                for version, cards in supported.items():
                    install_driver(lab, version)
                    for file in "uv.lock", "requirements.txt":
                        self.assertEqual([it for it in CARDS if self.starts(lab, file, it)], cards.split(), (version, file))
