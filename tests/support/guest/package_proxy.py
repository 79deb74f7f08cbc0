"""An HTTP proxy for apt and pip on the virtual hosts. It connects to package registries and to nothing else."""

import contextlib
import select
import socket
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

_IDLE_TIMEOUT_S = 180


class PackageProxy(ThreadingHTTPServer):
    """Listens in the network namespace where it is created, and connects from the one where it is served."""

    def __init__(self, address: tuple[str, int], registries: set[str]) -> None:
        #: Host names that clients may reach.
        self.registries = registries
        super().__init__(address, _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: PackageProxy

    def do_CONNECT(self) -> None:
        if upstream := self._connect(urlsplit(f"//{self.path}").hostname, 443):
            self.send_response(HTTPStatus.OK)
            self.end_headers()
            self._relay(upstream)

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if upstream := self._connect(url.hostname, 80):
            # One request per connection, because the next one may be for another host.
            del self.headers["Connection"]
            headers = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
            upstream.sendall(f"GET {url.path} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n".encode())
            self._relay(upstream)

    def log_message(self, *_: object) -> None:
        """Logs nothing: apt and pip report their own failures."""

    def _connect(self, host: str | None, port: int) -> socket.socket | None:
        if host not in self.server.registries:
            self.send_error(HTTPStatus.FORBIDDEN, f"{host} is not a package registry")
            return None
        return socket.create_connection((host, port), timeout=_IDLE_TIMEOUT_S)

    def _relay(self, upstream: socket.socket) -> None:
        peer = {upstream: self.connection, self.connection: upstream}
        with upstream, contextlib.suppress(OSError):
            while readable := select.select(list(peer), [], [], _IDLE_TIMEOUT_S)[0]:
                for source in readable:
                    if not (data := source.recv(65536)):
                        return
                    peer[source].sendall(data)
