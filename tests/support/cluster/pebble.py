"""A real ACME server, pebble, with its DNS server, in a network namespace beside the nodes.

As by default, it rejects 5 % of the nonces and reuses half of the authorisations.
"""

import http.client
import itertools
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from orch_playground import network
from support.cluster.playground_driver import Playground, wait_for

_MANAGEMENT_PORT, _DNS_MANAGEMENT_PORT = 15000, 8055
#: Each CA has a URL of its own. Otherwise a shared playground would keep the certificates of the one before.
_ACME_PORTS = itertools.count(14000)


@dataclass(frozen=True)
class Pebble:
    """A running CA."""

    address: str
    #: The URL of its ACME directory.
    directory: str
    folder: Path
    process: subprocess.Popen[bytes]

    @property
    def server_certificate(self) -> Path:
        """The self-signed certificate of the ACME directory."""
        return self.folder / "server.pem"

    @property
    def root(self) -> Path:
        """The root of the certificates that it issues."""
        return self.folder / "root.pem"

    def resolve(self, host: str, address: str) -> None:
        """Points a name at an address. Other names point at the playground's last node."""
        with closing(http.client.HTTPConnection(self.address, _DNS_MANAGEMENT_PORT, timeout=20)) as connection:
            for path in ("/clear-a", "/add-a"):
                connection.request("POST", path, json.dumps({"host": host, "addresses": [address]}))
                with connection.getresponse() as response:
                    assert response.status == 200, response.read()

    def orders(self) -> int:
        """Returns how many orders it has accepted."""
        return self._count(r"Added order ")

    def issued(self) -> int:
        """Returns how many certificates it has issued."""
        return self._count(r"Issued certificate serial ")

    def validations(self, host: str) -> int:
        """Returns how many challenges for a name it has been asked to validate."""
        return self._count(rf'Pulled a task from the Tasks queue: .*Value:"{re.escape(host)}"')

    def _count(self, pattern: str) -> int:
        return len(re.findall(pattern, (self.folder / "pebble.log").read_text()))

    def _fetch_root(self) -> bytes | None:
        assert self.process.poll() is None, (self.folder / "pebble.log").read_text()
        context = ssl.create_default_context(cafile=self.server_certificate)
        with closing(http.client.HTTPSConnection(self.address, _MANAGEMENT_PORT, context=context)) as connection:
            try:
                connection.request("GET", "/roots/0")
            except ConnectionRefusedError:
                return None
            return connection.getresponse().read()


@contextmanager
def running_pebble(
    playground: Playground, lifetime_s: int = 7200, *, resolver: str = "", eab_key: str = ""
) -> Iterator[Pebble]:
    """Makes a new CA the playground's ACME directory, within a block. It is in no partition, and outlives any node.

    With a ``resolver``, it asks that server and validates every order. With an ``eab_key``, it requires the external
    account ``tests``.
    """
    layout = playground.layout
    host = replace(playground.node, address=layout.subnet[9], namespace=f"orch-{layout.name}-ca", port="ca")
    folder = Path(tempfile.mkdtemp(prefix="pebble", dir=playground.folder))
    address, target = str(host.address), str(playground.nodes[-1].address)
    with ExitStack() as stack:
        stack.callback(network.remove_node, host)
        network.create_node(layout, host)
        pebble = stack.enter_context(
            pebble_in(host.namespace_path, address, folder, target, lifetime_s, resolver=resolver, eab_key=eab_key)
        )
        trust = ("--acme-ca-file", str(pebble.server_certificate))
        playground.orch("cluster", "update", "--acme-directory", pebble.directory, *trust)
        yield pebble
        playground.orch("cluster", "update", "--acme-directory", "off", node=playground.leader())


@contextmanager
def pebble_in(
    namespace: Path,
    address: str,
    folder: Path,
    target: str,
    lifetime_s: int = 7200,
    *,
    resolver: str = "",
    eab_key: str = "",
) -> Iterator[Pebble]:
    """Runs a CA at an address of a network namespace, with a DNS server that resolves every name to `target`."""
    if shutil.which("pebble-challtestsrv") is None:
        pytest.skip("pebble is missing (Debian: pebble)")
    port = next(_ACME_PORTS)
    _write_settings(folder, address, port, lifetime_s, eab_key)
    env = {"PATH": os.environ["PATH"], "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0" if resolver else "50"}
    with ExitStack() as stack:

        def start(*command: str) -> subprocess.Popen[bytes]:
            enter = ("nsenter", f"--net={namespace}")
            with (folder / f"{command[0]}.log").open("wb") as log:
                process = subprocess.Popen([*enter, *command], cwd=folder, env=env, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        unused = ("-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=")
        ports = ("-dns01=:53", f"-management=:{_DNS_MANAGEMENT_PORT}")
        start("pebble-challtestsrv", *unused, *ports, f"-defaultIPv4={target}")
        process = start("pebble", "-config=pebble.json", f"-dnsserver={resolver or '127.0.0.1'}:53")
        pebble = Pebble(address, f"https://{address}:{port}/dir", folder, process)
        pebble.root.write_bytes(wait_for(pebble._fetch_root, "pebble to start"))
        yield pebble


def self_signed(certificate: Path, key: Path, name: str) -> None:
    """Writes a certificate and its key for a name such as ``DNS:shop.test`` or ``IP:192.0.2.1``."""
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    names = ["-subj", "/CN=tests", "-addext", f"subjectAltName={name}"]
    subprocess.run([*command, *names, "-keyout", key, "-out", certificate], check=True, capture_output=True)


def _write_settings(folder: Path, address: str, port: int, lifetime_s: int, eab_key: str) -> None:
    self_signed(folder / "server.pem", folder / "server.key", f"IP:{address}")
    settings = {
        "listenAddress": f"{address}:{port}",
        "managementListenAddress": f"{address}:{_MANAGEMENT_PORT}",
        "certificate": "server.pem",
        "privateKey": "server.key",
        "httpPort": 80,
        "tlsPort": 443,
        "certificateValidityPeriod": lifetime_s,
        "externalAccountBindingRequired": bool(eab_key),
        "externalAccountMACKeys": {"tests": eab_key} if eab_key else {},
    }
    (folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
