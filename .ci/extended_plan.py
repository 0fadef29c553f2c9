"""The jobs of .ci/extended. A module is a job that checks something, and the first word of its name is its part."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from job_queue import Job, JobError, Kind
from plan import Plan, matches

SUITES = ["machines", "remote", "slurm"]
# What a module needs besides .ci/tools, by its name in .ci/install. Its programs are on the module's PATH.
INSTALLS = {
    "aarch64": "rust-aarch64",
    "remote/test_language_models": "vllm",
    "remote/test_model_turns": "llama",
    "remote/test_s3": "seaweedfs",
    "systemd": "qemu",
    "windows": "wine",
}
# The Python packages of a module. The requirements.txt of its suite has their versions.
PACKAGES = {
    "remote/test_editable_installs": "editables hatchling setuptools uv uv-build",
    "remote/test_fixed_run": "lightning numpy",
    "remote/test_guide": "accelerate lightning openai rich tensorboard transformers",
    "remote/test_jupyter": "jupyterlab",
    "remote/test_libraries_resume": "accelerate lightning transformers",
    "remote/test_model_turns": "gguf huggingface-hub openai safetensors",
    "remote/test_preempted_training": "accelerate lightning transformers uv",
    "remote/test_real_launchers": "accelerate lightning",
    "remote/test_serving": "openai torch tornado transformers websockets",
    "remote/test_tensorboard": "accelerate keras lightning pillow tensorboard tensorflow-cpu transformers",
    "remote/test_trackers": "optuna tensorboard wandb",
    "remote/test_two_node_libraries": "accelerate lightning transformers",
    "remote/test_wandb": "wandb",
    "remote/test_web_apps": "gradio jupyterlab",
    "remote/test_wrapped_training": "accelerate h5py tensorboard transformers",
    "slurm/test_workflows": "-r tests/slurm/extended/requirements.txt",
}
# These build their own programs, and need neither `tools` nor `build`.
OWN_BUILDS = ["aarch64", "fuzz", "macos"]
# The first has no private network, and the second keeps two cores busy.
ALONE = ["remote/test_cuda_wheels", "remote/test_many_instants"]
CHAOS = {
    "chaos/short": "run --short",
    "chaos/failover": "run --failover 18 --faults 100",
    # Each kind of fault once.
    "labs": "lab --faults 24 --parallel 2",
    "clocks": "lab --machines 1,2,3 --faults 200 --faults-per-lab 12 --parallel 4",
}
SIMULATION_SEEDS = {"many": 1500, "roles": 300, "clocks": 300}
SYSTEMD_SCENARIOS = ["units", "package", "lab", "maintenance", "protection", "memory", "nfs"]
# Bash scripts. $built has the built programs, and $scratch is a new directory, which a failure leaves for inspection.
SCRIPTS = {
    "careless/default": "chaos-tests/careless",
    "careless/full": "chaos-tests/careless --full 90 --no-artifacts --jobs 60",
    "careless/one-machine": "chaos-tests/careless --full 90 --no-artifacts --machines 1 --jobs 40",
    "careless/sweep": "chaos-tests/careless --full 90 --no-artifacts --machines 1 --jobs 0 --sweep",
    "careless/many-tasks": "chaos-tests/careless --full 90 --no-artifacts --machines 1 --jobs 20 --finished-tasks 100000 --real-tasks 1000",
    "upgrade": "tests/releases/rolling-upgrade",
    "install": 'deploy/package/build "$scratch"; deploy/package/check "$scratch"',
    # DRIGS_PACKAGE_PROFILE=dev builds faster.
    "aarch64": """deploy/package/build "$scratch" --target aarch64-unknown-linux-gnu --profile "${DRIGS_PACKAGE_PROFILE:-release}"
        deploy/package/check-aarch64 "$scratch" """,
    "macos": ".ci/macos",
    "windows": """"$DRIGS_TEST_TOOLS/bin/pip" wheel --quiet --wheel-dir "$scratch" deploy/package/client
        export DRIGS_WINDOWS_PYTHON=$DRIGS_TEST_CACHE/windows/python.exe DRIGS_WHEELS=$scratch PYTHONPATH=$PWD/tests/remote
        "$DRIGS_TEST_TOOLS/client/bin/python3" .ci/unittests tests/remote/windows""",
    "finetune": "examples/finetune/check.sh",
    # The script runs Cargo, which would build everything again in another directory.
    "stalls": '"$DRIGS_CI_SOURCES/benches/planted-stalls.sh"',
}


def is_module(name: str) -> bool:
    return not matches(name, "tools", "build", "setup")


class ExtendedPlan(Plan):
    rust = "tests/rust"

    def _all(self, rust_command: list[str]) -> list[Job]:
        tools, build = self._setup()
        tools.locks = frozenset(["installer"])
        preload = self._cargo("setup/preload", Kind.SETUP, shlex.split("cargo build -p chaos-preload"), "build")
        installs = [self._install(it, it) for it in INSTALLS.values()]
        installs += [self._install(f"pip/{module}", "pip", *packages.split()) for module, packages in PACKAGES.items()]
        command = shlex.split(".ci/unittests python/tests test_selection")
        selection = self._job("tests/python/test_selection", Kind.TEST, command, "tools", "build", PYTHONPATH="python")
        selection.env = {**selection.env, "DRIGS_BIN": self._drigs()}
        tests = [self._rust(rust_command), selection]
        for job in tests:
            job.env = {**job.env, "DRIGS_TEST_EXTENDED": "1"}
        return [tools, build, preload, *installs, *tests, *(self._module(*it) for it in _scripts())]

    def _job(self, name: str, kind: Kind, command: list[str], *needs: str, **env: str) -> Job:
        """Gives `tests/JOB` the locks and the network that JOB has in .ci/run."""
        job = super()._job(name.removeprefix("tests/"), kind, command, *needs, **env)
        job.name, job.seconds = name, self._durations.expected(name)
        return job

    def _drigs(self) -> str:
        return os.environ.get("DRIGS_BIN") or str(self._target / "debug/drigs")

    def _install(self, name: str, *arguments: str) -> Job:
        needs = [] if name in map(INSTALLS.get, OWN_BUILDS) else ["tools"]
        # It runs alone, because it may replace packages that a test uses.
        return Job(f"setup/{name}", [".ci/install", *arguments], Kind.TEST, 0, needs=needs, locks=frozenset(["installer"]), alone=True)

    def _module(self, name: str, script: str) -> Job:
        installs = [it for pattern, it in INSTALLS.items() if matches(name, pattern)]
        needs = [f"setup/{it}" for it in installs]
        if name in PACKAGES:
            needs.append(f"setup/pip/{name}")
        if name in CHAOS:
            needs.append("setup/preload")
        if not matches(name, *OWN_BUILDS):
            # Python suites use only `drigs`, and the libfake_nvml.so beside it.
            is_built = os.environ.get("DRIGS_BIN") and matches(name, *SUITES, "upgrade")
            needs += ["tools"] if is_built else ["tools", "build"]
        path = [*(f"{os.environ['DRIGS_TEST_CACHE']}/{it}/bin" for it in installs), os.environ["PATH"]]
        env = {"DRIGS_BIN": self._drigs(), "PATH": ":".join(path)}
        if "$scratch" in script:
            script = f'scratch=$(mktemp -d); echo "the files are in $scratch"\n{script}\nrm -rf "$scratch"'
        command = ["bash", "-euc", f"built=$1\n{script}", name, str(self._target / "debug")]
        # Many modules download, and so get no private network. Only those whose clusters make their own run beside others.
        is_alone = name in ALONE or not matches(name, "remote", "simulation")
        return Job(name, command, Kind.TEST, self._durations.expected(name), env, needs=needs, alone=is_alone)


def _scripts() -> Iterator[tuple[str, str]]:
    """Yields the name and the script of each module, except those of the part `tests`."""
    for name, count in SIMULATION_SEEDS.items():
        yield f"simulation/{name}", f'"$built/simulation" {name} 1 {count}'
    for name, arguments in CHAOS.items():
        yield name, f'"$built/chaos" {arguments} --drigs "$DRIGS_BIN" --seed 1 --dir "$scratch/run"; "$built/chaos" check "$scratch/run"'
    for suite in SUITES:
        for path in _find(f"tests/{suite}/extended/test*.py"):
            yield f"{suite}/{path.stem}", f"PYTHONPATH=$PWD/tests/{suite} .ci/unittests {path.parent} {path.stem}"
    for scenario in SYSTEMD_SCENARIOS:
        yield f"systemd/{scenario}", f"tests/systemd/run {scenario}"
    for path in _find("tests/fuzz/seeds/*"):
        yield f"fuzz/{path.name}", f"tests/fuzz/run 600 {path.name}"
    yield from SCRIPTS.items()


def _find(pattern: str) -> list[Path]:
    if paths := sorted(Path().glob(pattern)):
        return paths
    raise JobError(f"no tests found at {pattern}")
