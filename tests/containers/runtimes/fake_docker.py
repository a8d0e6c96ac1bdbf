"""A scripted Docker API on a Unix socket."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

#: Responds as Docker and podman do, on a Unix socket; as Docker 29 it refuses old versions.
_SCRIPT = """
import json, re, socketserver, sys
from http.server import BaseHTTPRequestHandler
path, known, error = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3]
class Handler(BaseHTTPRequestHandler):
    def address_string(self): return ""
    def log_message(self, *_): pass
    def do_GET(self):
        version = re.match(r"/v1[.]([0-9]+)/", self.path)
        found = known.get(self.path.split("/")[-2])
        if version and int(version[1]) < 44:
            status, found = 400, {"message": "client version is too old"}
        elif error:
            status, found = 500, {"message": error}
        else:
            status = 200 if found else 404
        body = json.dumps(found or {"message": "No such container"}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
server = socketserver.UnixStreamServer(path, Handler)
print("ready", flush=True)
server.serve_forever()
"""


@contextmanager
def docker_at(path: Path, containers: dict[str, Any], error: str = "") -> Iterator[None]:
    """Run a Docker API that knows these containers, or that reports ``error``."""
    argv = [sys.executable, "-c", _SCRIPT, str(path), json.dumps(containers), error]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        assert server.stdout.readline() == b"ready\n"
        try:
            yield
        finally:
            server.kill()
            path.unlink()
