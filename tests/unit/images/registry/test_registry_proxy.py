"""Registry requests honour HTTPS_PROXY, HTTP_PROXY and NO_PROXY."""

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from orch_images import reference
from orch_images.registry.client import RegistryClient
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import RegistryUnreachable, SettingsInvalid
from orch_images.registry.proxies import proxy_for
from orch_images.registry.settings import RegistrySettings, Settings
from support.images.registries import DEADLINE_S, USER, RealRegistry, needs_registry, self_signed_certificate


@contextmanager
def tunnel_to(registry: RealRegistry) -> Iterator[str]:
    """Runs a proxy that connects user "a" with password "b@" to the registry, whatever host is requested."""

    class Handler(BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            if self.headers["Proxy-Authorization"] != "Basic YTpiQA==":
                self.send_error(407)
                return
            self.send_response(200)
            self.end_headers()
            with socket.create_connection(("127.0.0.1", int(registry.host.split(":")[1]))) as far, suppress(OSError):
                peers = {far: self.connection, self.connection: far}
                while (ready := select.select(peers, [], [], DEADLINE_S)[0]) and (data := ready[0].recv(65536)):
                    peers[ready[0]].sendall(data)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@needs_registry
@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
def test_login_through_a_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A registry that only the proxy reaches works, its certificate is checked, and errors hide the password."""

    def check(*, insecure: bool) -> None:
        settings = Settings({"example.test": RegistrySettings(insecure=insecure)})
        name = reference.parse("example.test/app")
        with closing(RegistryClient(name, settings, lambda _name: Credentials(*USER))) as client:
            client.check()

    with (
        RealRegistry(tmp_path, self_signed_certificate(tmp_path), requires_login=True) as registry,
        tunnel_to(registry) as proxy,
    ):
        monkeypatch.setenv("HTTPS_PROXY", f"http://a:b%40@{proxy}")
        check(insecure=True)
        with pytest.raises(RegistryUnreachable, match="does not trust"):
            check(insecure=False)
        monkeypatch.setenv("HTTPS_PROXY", f"a:hunter2@{proxy}")
        with pytest.raises(RegistryUnreachable, match=r"407.*HTTPS_PROXY") as caught:
            check(insecure=False)
        assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_direct"),
    [
        ("a.test", "", False),
        ("localhost:5000", "", True),
        ("[::1]:5000", "", True),
        ("a.test", "*", True),
        ("b.a.test:5000", "x, A.test", True),
        ("ba.test", "a.test,", False),
        ("a.test", ".a.test", False),
        ("b.a.test", "*.a.test", True),
        ("a.test", "a.test:443", True),
        ("a.test", "a.test:5000", False),
        ("192.0.2.7:5000", "192.0.2.0/24", True),
        ("192.0.2.7", "2.7,2001:db8::/32", False),
        ("[2001:db8::1]", "2001:db8::1", True),
        ("[2001:db8::1]:5000", "[2001:db8::1]:5000", True),
    ],
)
def test_no_proxy(host: str, no_proxy: str, *, is_direct: bool) -> None:
    """NO_PROXY takes domains, addresses, networks and ports."""
    assert (proxy_for(f"https://{host}/v2/", {"https_proxy": "p:1", "NO_PROXY": no_proxy}) is None) == is_direct


@pytest.mark.parametrize("value", ["socks5://a:hunter2@p", "http://a:hunter2@p:x", "http://"])
def test_invalid_proxy(value: str) -> None:
    """The error names the variable, not its value. The other scheme is unaffected."""
    with pytest.raises(SettingsInvalid, match="HTTP_PROXY") as caught:
        proxy_for("http://a.test", {"HTTP_PROXY": value})
    assert "hunter2" not in str(caught.value)
    assert proxy_for("https://a.test", {"HTTP_PROXY": value}) is None
