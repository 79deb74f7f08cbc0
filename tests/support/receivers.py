"""Real HTTP and SMTP servers that record the notifications that they receive."""

import email
import email.policy
import json
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler
from typing import Any


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: dict[str, str]
    #: The JSON document, or the text if it is none.
    body: Any


class Receiver(socketserver.ThreadingTCPServer):
    """A server with what it has received. Over HTTP, a path that starts with /NNN gets that status."""

    daemon_threads = True

    def __init__(self, host: str, handler: type[socketserver.BaseRequestHandler]) -> None:
        super().__init__((host, 0), handler)
        self.address = f"{host}:{self.server_address[1]}"
        self.requests: list[Request] = []
        self.mails: list[EmailMessage] = []


class Http(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        body = json.loads(text) if text.startswith("{") else text
        self.server.requests.append(Request(self.command, self.path, dict(self.headers), body))
        self.send_response(int(self.path[1:4]) if self.path[1:4].isdigit() else 200)
        self.send_header("Location", "/")
        self.end_headers()
        self.wfile.write(self.path.encode())  # as servers do that quote the request in an error

    def do_GET(self) -> None:
        self.do_POST()

    def log_message(self, *_arguments: object) -> None:
        pass


class Smtp(socketserver.StreamRequestHandler):
    server: Receiver

    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                data = b"".join(iter(lambda: self.rfile.readline() or b".\r\n", b".\r\n"))
                self.server.mails.append(email.message_from_bytes(data, policy=email.policy.default))
            self.wfile.write(b"221 bye\r\n" if line.upper().startswith(b"QUIT") else b"250 ok\r\n")


@contextmanager
def receiving(handler: type[socketserver.BaseRequestHandler], host: str = "127.0.0.1") -> Iterator[Receiver]:
    """Runs a server on a free port."""
    with Receiver(host, handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
