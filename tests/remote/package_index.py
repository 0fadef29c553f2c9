"""A Python package index and a conda channel with generated packages, for the real package managers.

The wheel `NAME` has the module `NAME`, whose `VERSION` is its version, and the program `NAME-prefix`, which prints its environment.
The conda package `NAME` has the program `NAME`, which prints its version.
"""

import collections
import contextlib
import hashlib
import io
import json
import tarfile
import threading
import zipfile
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from drigs_testing import TIMEOUT, wait_for

LONG_AGO = datetime(2024, 1, 1, tzinfo=UTC)
Package = collections.namedtuple("Package", "name version published data metadata")


class PackageIndex(contextlib.ExitStack):
    """Serves at an address of the cluster's private network, so create it after the cluster."""

    def __init__(self):
        super().__init__()
        self._packages, self._gates, self._downloads = {}, {}, []
        server = self.enter_context(ThreadingHTTPServer(("10.77.0.9", 0), Handler))
        server.index = self
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self.callback(server.shutdown)
        self.url = f"http://10.77.0.9:{server.server_port}"
        #: While this is false, connections are closed without a response.
        self.is_up = True
        #: The `Cache-Control` header of a package's page.
        self.page_cache = "no-store"
        #: A directory whose files are served below `/static`, such as Git repositories.
        self.static = None
        #: The path of each request.
        self.requests = []

    def add_wheel(self, name, version="1.0", published=LONG_AGO, size=0, more=None, requires=()):
        """`size` is the number of bytes of a data file in the wheel. `more` has further files by path."""
        module = name.replace("-", "_")
        info, metadata = f"{module}-{version}.dist-info", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        metadata += "".join(f"Requires-Dist: {it}\n" for it in requires)
        files = {
            f"{module}/__init__.py": f"VERSION = {version!r}\n",
            f"{module}/data": bytes(size),
            **(more or {}),
            f"{module}-{version}.data/scripts/{name}-prefix": "#!python\nimport sys; print(sys.prefix)\n",
            f"{info}/METADATA": metadata,
            f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        }
        files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
        with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
            for path, contents in files.items():
                header = zipfile.ZipInfo(path)
                header.external_attr = (0o100755 if "/scripts/" in path else 0o100644) << 16
                archive.writestr(header, contents, zipfile.ZIP_DEFLATED, 1)
        self._packages[f"{module}-{version}-py3-none-any.whl"] = Package(name, version, published, data.getvalue(), metadata)

    def add_wheel_files(self, directory):
        paths = list(directory.glob("*.whl"))
        assert paths, f"{directory} has no wheels; run .ci/tools"
        for path in paths:
            name, version, *_ = path.name.split("-")
            metadata = next(it for it in zipfile.Path(path).iterdir() if it.name.endswith(".dist-info")).joinpath("METADATA").read_text()
            name = name.lower().replace("_", "-").replace(".", "-")
            self._packages[path.name] = Package(name, version, LONG_AGO, path.read_bytes(), metadata)

    def add_conda_package(self, name, version="1.0", published=LONG_AGO, depends=(), more=None):
        record = {"name": name, "version": version, "build": "0", "build_number": 0, "noarch": "generic", "subdir": "noarch"}
        record |= {"depends": depends, "timestamp": int(published.timestamp() * 1000)}
        files = {f"bin/{name}": f"#!/bin/sh\necho {version}\n", **(more or {})}
        paths = {"paths_version": 1, "paths": [{"_path": it, "path_type": "hardlink", "size_in_bytes": len(files[it])} for it in files]}
        files |= {"info/index.json": json.dumps(record), "info/paths.json": json.dumps(paths)}
        with tarfile.open(fileobj=(data := io.BytesIO()), mode="w:bz2") as archive:
            for path, text in files.items():
                header = tarfile.TarInfo(path)
                header.size, header.mode = len(text), 0o755
                archive.addfile(header, io.BytesIO(text.encode()))
        self._packages[f"{name}-{version}-0.tar.bz2"] = Package(name, version, published, data.getvalue(), record)

    def downloads(self, name):
        """Returns the client's address for each download of a package that has begun, in sorted order."""
        return sorted(host for package, host in self._downloads if package == name)

    def wait_for_download(self, name, count=1):
        wait_for(f"download {count} of {name}", lambda: len(self.downloads(name)) >= count)

    @contextlib.contextmanager
    def stalled(self, name):
        """Stops all downloads of a package halfway, until the block ends."""
        gate = self._gates[name] = threading.Event()
        try:
            yield
        finally:
            gate.set()

    def respond(self, request):
        packages = dict(self._packages)
        self.requests.append(request.path)
        match request.path.split("?")[0].strip("/").split("/"):
            case ["static", *names] if self.static.joinpath(*names).is_file():
                request.reply(self.static.joinpath(*names).read_bytes())
            case ["simple", name] if wheels := [it for it in packages if packages[it].name == name and it.endswith(".whl")]:
                page = {"meta": {"api-version": "1.1"}, "name": name, "files": [self._link(it) for it in wheels]}
                request.reply(json.dumps(page).encode(), "application/vnd.pypi.simple.v1+json", self.page_cache)
            case ["conda", subdir, "repodata.json"]:
                files = [it for it in packages if it.endswith(".tar.bz2") and subdir == "noarch"]
                records = {it: {**packages[it].metadata, **digest(packages[it]), "size": len(packages[it].data)} for it in files}
                request.reply(json.dumps({"info": {"subdir": subdir}, "packages": records}).encode(), "application/json")
            case ["files", file] if file.endswith(".metadata"):
                request.reply(packages[file.removesuffix(".metadata")].metadata.encode(), cache=self.page_cache)
            case ["files", file] | ["conda", "noarch", file] if file in packages:
                name = packages[file].name
                if request.command == "GET":
                    self._downloads.append((name, request.client_address[0]))
                request.reply(packages[file].data, cache="max-age=86400, immutable", gate=self._gates.get(name))
            case _:
                request.send_error(404)

    def _link(self, file):
        """Returns a wheel's entry in the JSON form of the simple API (PEP 691 and PEP 700)."""
        package = self._packages[file]
        link = {"filename": file, "url": f"{self.url}/files/{file}", "hashes": digest(package), "size": len(package.data)}
        time = {"upload-time": package.published.strftime("%Y-%m-%dT%H:%M:%S.%fZ")} if package.published else {}
        return {**link, "core-metadata": True, **time}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        with contextlib.suppress(ConnectionError):
            if self.server.index.is_up:
                self.server.index.respond(self)

    do_HEAD = do_GET

    def reply(self, body, kind="application/octet-stream", cache="no-store", gate=None):
        self.send_response(200)
        for name, value in {"Content-Type": kind, "Content-Length": len(body), "Cache-Control": cache}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body[: len(body) // 2])
            if gate:
                gate.wait(TIMEOUT)
            self.wfile.write(body[len(body) // 2 :])

    def log_message(self, *_):
        pass


def digest(package):
    return {"sha256": hashlib.sha256(package.data).hexdigest()}
