"""Fixtures of the build tests."""

import base64
import shutil
import threading
from collections.abc import Iterator
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest


@pytest.fixture
def serving_git(tmp_path: Path) -> Iterator[str]:
    """Serves the directory `served` as a plain web server, and again below /private with a login."""
    if shutil.which("git") is None:
        pytest.skip("needs git")

    class Handler(SimpleHTTPRequestHandler):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments, directory=str(tmp_path / "served"))

        def do_GET(self) -> None:
            login = "Basic " + base64.b64encode(b"me:s3cret=").decode()
            if self.path.startswith("/private") and self.headers["Authorization"] != login:
                self.send_response(401)
                self.send_header("WWW-Authenticate", 'Basic realm="git"')
                self.end_headers()
                return
            self.path = self.path.removeprefix("/private")
            super().do_GET()

        def log_message(self, *arguments: object) -> None:
            del arguments

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()
