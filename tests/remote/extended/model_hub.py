"""Serves one downloaded model inside a cluster's network, with the part of the Hugging Face Hub's API that `hf download` uses."""

import contextlib
import hashlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

COMMIT = "1" * 40


class ModelHub(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.files = {it.name: it.read_bytes() for it in directory.iterdir() if it.is_file()}
        #: The client's address for each download of the weights.
        self.downloads = []
        server = self.enter_context(ThreadingHTTPServer(("10.77.0.9", 0), Handler))
        server.hub = self
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self.callback(server.shutdown)
        self.url = f"http://10.77.0.9:{server.server_port}"


def object_id(name):
    return hashlib.sha1(name.encode()).hexdigest()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub = self.server.hub
        match urlsplit(self.path).path.strip("/").split("/"):
            case ["api", "models", owner, model, "revision", name]:
                body = json.dumps({"id": f"{owner}/{model}", "sha": COMMIT}).encode()
            case ["api", "models", _, _, "tree", name]:
                tree = [{"type": "file", "path": it, "size": len(data), "oid": object_id(it)} for it, data in hub.files.items()]
                body = json.dumps(tree).encode()
            case [_, _, "resolve", _, name] if name in hub.files:
                body = hub.files[name]
            case _:
                self.send_error(404)
                return
        self.send_response(200)
        for header, value in {"Content-Length": len(body), "ETag": object_id(name), "X-Repo-Commit": COMMIT}.items():
            self.send_header(header, value)
        self.end_headers()
        if self.command == "GET":
            if name.endswith(".safetensors"):
                hub.downloads.append(self.client_address[0])
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass
