"""A read-only container registry with busybox images, after the OCI Distribution Specification."""

import gzip
import hashlib
import http.server
import io
import json
import subprocess
import tarfile
import threading
from pathlib import Path

BUSYBOX = Path("/bin/busybox")
MANIFEST = "application/vnd.oci.image.manifest.v1+json"


def root_archive(files):
    """Returns a tar archive of a root directory with busybox and the executable `files`, which maps paths to their text."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:

        def add(name, content=b"", **fields):
            entry = tarfile.TarInfo(name)
            for field, value in {"size": len(content), "mode": 0o755, **fields}.items():
                setattr(entry, field, value)
            archive.addfile(entry, io.BytesIO(content))

        for name in ["bin", "etc", "app", "dev", "proc", "sys", "tmp"]:
            add(name, type=tarfile.DIRTYPE)
        add("bin/busybox", BUSYBOX.read_bytes())
        for name in set(subprocess.check_output([BUSYBOX, "--list"], text=True).split()) - {"busybox"}:
            add(f"bin/{name}", type=tarfile.SYMTYPE, linkname="busybox")
        for name, text in {"etc/passwd": "root:x:0:0::/root:/bin/sh\n", "etc/group": "root:x:0:\n", **files}.items():
            add(name, text.encode())
    return packed.getvalue()


class Registry(http.server.ThreadingHTTPServer):
    """Serves on a free port of `host`. Downloads of layers and configurations wait while `is_open` is not set."""

    def __init__(self, host):
        super().__init__((host, 0), Handler)
        self.port, self.manifests, self.blobs, self.requests, self.is_open = self.server_address[1], {}, {}, [], threading.Event()
        self.is_open.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def push(self, name, files=None, **config):
        """Stores the image `NAME:TAG`, and returns the path of its layer."""
        layer = root_archive(files or {})
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[subprocess.check_output(["uname", "-m"], text=True).strip()]
        settings = {"architecture": architecture, "os": "linux", "config": config, "rootfs": {"type": "layers", "diff_ids": [digest(layer)]}}
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": self._store("application/vnd.oci.image.config.v1+json", json.dumps(settings).encode()),
            "layers": [self._store("application/vnd.oci.image.layer.v1.tar+gzip", gzip.compress(layer, 1, mtime=0))],
        }
        repository, tag = name.split(":")
        encoded = json.dumps(manifest).encode()
        self.manifests.update({f"/v2/{repository}/manifests/{reference}": encoded for reference in (tag, digest(encoded))})
        return f"/v2/{repository}/blobs/{manifest['layers'][0]['digest']}"

    def _store(self, kind, content):
        self.blobs[digest(content)] = content
        return {"mediaType": kind, "digest": digest(content), "size": len(content)}

    def handle_error(self, request, client_address):
        """Clients try TLS first, and are killed during downloads."""

    def close(self):
        self.is_open.set()
        self.shutdown()
        self.server_close()


class Handler(http.server.BaseHTTPRequestHandler):
    def handle(self):
        # The first byte of a TLS handshake.
        if self.rfile.peek(1)[:1] == b"\x16":
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
        else:
            super().handle()

    def do_GET(self):
        self.server.requests.append(self.path)
        if "/blobs/" in self.path:
            self.server.is_open.wait()
        body = b"{}" if self.path == "/v2/" else self.server.manifests.get(self.path) or self.server.blobs.get(self.path.split("/")[-1])
        self.send_response(200 if body else 404)
        body = body or json.dumps({"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}).encode()
        self.send_header("Content-Type", MANIFEST if self.path in self.server.manifests else "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Docker-Content-Digest", digest(body))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


def digest(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
