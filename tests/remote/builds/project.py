"""A tiny project that uses every kind of reuse, and a model of what it prints when it is installed and run by hand."""

import json
import os
import subprocess
import time
from dataclasses import dataclass, replace
from datetime import UTC, datetime

KINDS = ["requirements", "requirements", "package", "package", "lock", "script", "conda"]
# Builds the package NAME without any dependency. Its VALUE shows the source, the GPU and a variable.
BACKEND = """import os, zipfile
def build_wheel(directory, *_, **__):
    name, *requires = open("metadata.txt").read().splitlines()
    gpu = "gpu" if os.environ.get("CUDA_VISIBLE_DEVICES") else "cpu"
    source, info = open("kernel.txt").read(), f"{name}-1.dist-info"
    files = {f"{name}/__init__.py": f"VALUE = '{source}/{gpu}/{os.environ.get('SCALE')}'", f"{name}/kernel.txt": source}
    files[f"{info}/METADATA"] = f"Metadata-Version: 2.1\\nName: {name}\\nVersion: 1\\n"
    files[f"{info}/METADATA"] += "".join(f"Requires-Dist: {it}\\n" for it in requires)
    files[f"{info}/WHEEL"] = "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n"
    files[f"{info}/RECORD"] = "".join(f"{it},,\\n" for it in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(f"{directory}/{name}-1-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
    return f"{name}-1-py3-none-any.whl"
build_editable = build_wheel
"""
BUILD_SYSTEM = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n"
# `make` decides like make, and `compile` like torch.utils.cpp_extension.load.
MAIN = """import importlib, json, os, pathlib, shutil, subprocess, sys, time
def make(source, target):
    if not target.exists() or target.stat().st_mtime_ns < source.stat().st_mtime_ns:
        target.write_text(source.read_text())
    return target.read_text()
def compile(source):
    build = pathlib.Path(os.environ["TORCH_EXTENSIONS_DIR"], "kernel")
    build.mkdir(parents=True, exist_ok=True)
    (build / "lock").touch(exist_ok=False)
    if "--hang" in sys.argv:
        (build / "library").write_text("half")
        print("compiling", flush=True)
        time.sleep(100)
    library = make(source, build / "library")
    (build / "lock").unlink()
    return library
base, repository, *built = [importlib.import_module(it) for it in MODULES]
seen = {"train": TRAIN, "base": base.VERSION, "repository": repository.VALUE, "built": [it.VALUE for it in built]}
seen["compiled"] = compile(pathlib.Path([repository, *built][min(len(built), 1)].__file__).with_name("kernel.txt"))
seen["made"] = make(pathlib.Path("solver.c"), pathlib.Path("solver"))
seen["tool"] = shutil.which(TOOL) and subprocess.check_output([TOOL], text=True).strip()
print("got", json.dumps(seen))
if "--patch" in sys.argv:
    for module in repository, *built:
        pathlib.Path(module.__file__).write_text("VALUE = 'patched'")
        pathlib.Path(module.__file__).with_name("kernel.txt").write_text("patched")
    compile(pathlib.Path(module.__file__).with_name("kernel.txt"))
"""


@dataclass(frozen=True)
class Remote:
    """What the index, the channel and the repository offer."""

    base: int = 1
    commit: int = 1
    tool: int = 1


@dataclass(frozen=True)
class Job:
    """What decides a job's output, besides the library outside its project."""

    remote: Remote = Remote()
    train: int = 1
    kernel: int = 1
    solver: int = 1
    scale: int = 1
    gpu: bool = False
    is_pinned: bool = False


class Project:
    def __init__(self, test, name, kind, has_library, clock_offset):
        self.test, self.index, self.name, self.kind, self.clock_offset = test, test.index, name, kind, clock_offset
        self.base, self.tool, self.repository = f"{name}base", f"{name}tool", test.index.static / name
        self.library = test.shared / name if has_library and kind in ("requirements", "conda") else None
        self.remote, self.library_value, self.next = Remote(), 1, Job()
        self.index.add_wheel(self.base, "1")
        self.index.add_conda_package(self.tool, "1")
        self.write_package(self.repository, f"{name}git", 1)
        self.git("init -q")
        self.commit()
        if self.library:
            self.write_package(self.library, f"{name}lib", 1)
        self.write()
        self.lock()

    def publish(self):
        self.remote = replace(self.remote, base=self.remote.base + 1, tool=self.remote.tool + 1)
        self.index.add_wheel(self.base, str(self.remote.base), published=datetime.now(UTC))
        self.index.add_conda_package(self.tool, str(self.remote.tool))

    def push(self):
        self.remote = replace(self.remote, commit=self.remote.commit + 1)
        (self.repository / "kernel.txt").write_text(str(self.remote.commit))
        self.commit()

    def edit_library(self):
        self.library_value += 1
        if self.library:
            (self.library / "kernel.txt").write_text(str(self.library_value))

    def change(self, **changes):
        was_pinned, self.next = self.next.is_pinned, replace(self.next, **changes)
        self.write()
        if was_pinned != self.next.is_pinned:
            self.lock()

    def make(self):
        """Builds the solver on the submitter's machine."""
        self.put("solver", str(self.next.solver))

    def lock(self):
        if self.kind == "lock":
            self.test.by_hand("lock", "--upgrade")
            self.next = replace(self.next, remote=self.remote)

    def job(self):
        return self.next if self.kind == "lock" else replace(self.next, remote=self.remote)

    def expected(self, job):
        built = f"/{'gpu' if job.gpu else 'cpu'}/{job.scale}"
        own = [] if self.kind == "script" else [job.kernel]
        return {
            "train": job.train,
            "base": "1" if job.is_pinned else str(job.remote.base),
            "repository": f"{job.remote.commit}{built}",
            "built": [f"{it}{built}" for it in own + ([self.library_value] if self.library else [])],
            "compiled": str([*own, job.remote.commit][0]),
            "made": str(job.solver),
            "tool": str(job.remote.tool) if self.kind == "conda" else None,
        }

    def write(self):
        name, job, url = self.name, self.next, self.index.url
        requires = [f"{self.base}==1" if job.is_pinned else self.base, f"{name}git @ git+{url}/static/{name}/.git"]
        lines = [*requires, "./ops", *([str(self.library)] if self.library else [])]
        modules = [self.base, f"{name}git", *([] if self.kind == "script" else [name]), *([f"{name}lib"] if self.library else [])]
        files = {"main.py": f"MODULES, TOOL, TRAIN = {modules}, {self.tool!r}, {job.train}\n{MAIN}", "solver.c": str(job.solver)}
        own = {"pyproject.toml": BUILD_SYSTEM, "backend.py": BACKEND, "metadata.txt": name, "kernel.txt": str(job.kernel)}
        if self.kind == "script":
            files["main.py"] = f"# /// script\n# dependencies = {requires}\n# ///\n{files['main.py']}"
        elif self.kind in ("package", "lock"):
            files |= {**own, "metadata.txt": "\n".join([name, *requires])}
            if self.kind == "lock":
                files["pyproject.toml"] += f"[project]\nname = '{name}'\nversion = '1'\ndependencies = {requires}\n"
        else:
            files |= {f"ops/{path}": text for path, text in own.items()}
            conda = {"channels": [f"{url}/conda"], "dependencies": ["python", self.tool, {"pip": lines}]}
            files |= {"environment.yml": json.dumps(conda)} if self.kind == "conda" else {"requirements.txt": "\n".join(lines)}
        for path, text in files.items():
            if not (self.test.dir / path).exists() or (self.test.dir / path).read_text() != text:
                self.put(path, text)

    def put(self, path, text):
        """Writes a file on a machine whose clock differs from the worker's."""
        self.test.write({path: text})
        now = time.time_ns() + self.clock_offset * 10**9
        os.utime(self.test.dir / path, ns=(now, now))

    def write_package(self, directory, name, value):
        directory.mkdir()
        for path, text in {"pyproject.toml": BUILD_SYSTEM, "backend.py": BACKEND, "metadata.txt": name, "kernel.txt": str(value)}.items():
            (directory / path).write_text(text)

    def commit(self):
        for command in "add .", "-c user.name=a -c user.email=a@example.org commit -qm work", "update-server-info":
            self.git(command)

    def git(self, command):
        subprocess.run(["git", *command.split()], cwd=self.repository, check=True)
