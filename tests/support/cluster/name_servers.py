"""BIND with the zone example.com, in network namespaces on a playground's switch."""

import base64
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import dns.exception
import dns.message
import dns.opcode
import dns.query
import pytest

from orch_playground import network
from support.cluster.playground_driver import Playground, wait_for

_OPTIONS = """
options {
  pid-file none; session-keyfile none; recursion no; dnssec-validation no; notify no;
  allow-transfer {any;}; allow-notify {any;};
};
controls {};
"""
#: The wildcard also answers for the names of challenges, until they have a record.
_ZONE = """$TTL 1
@ SOA ns0 admin 1 86400 86400 864000 1
* CNAME balancer.example.net.
_acme-challenge TXT "of-another-client"
_acme-challenge.alias CNAME _acme-challenge.target
_acme-challenge.outside CNAME _acme-challenge.example.net.
delegated NS ns.example.net.
"""


@dataclass(frozen=True)
class NameServers:
    """A primary that takes updates, and perhaps a secondary that copies them only when it is told to."""

    addresses: list[str]
    secret: str

    def variables(self, key: str = "writer") -> str:
        """Returns an env file for the provider ddns. The key ``reader`` is valid, but may change nothing."""
        return f"AUTH_TOKEN='hmac-sha256:{key}:{self.secret}'\nLEXICON_DDNS_DDNS_SERVER={self.addresses[0]}\n"

    def challenges(self, host: str, server: int = 0) -> set[str]:
        """Returns the TXT records of a host's challenges."""
        query = dns.message.make_query(f"_acme-challenge.{host}", "TXT")
        answer = dns.query.tcp(query, self.addresses[server], timeout=20).answer
        return {str(each).strip('"') for records in answer for each in records if records.rdtype.name == "TXT"}

    def catch_up(self) -> None:
        """Makes the secondary copy the zone."""
        notice = dns.message.make_query("example.com", "SOA")
        notice.set_opcode(dns.opcode.NOTIFY)
        dns.query.tcp(notice, self.addresses[1], timeout=20)


@contextmanager
def running_name_servers(playground: Playground, count: int = 1) -> Iterator[NameServers]:
    """Starts the servers. The nodes' resolver does not know them."""
    if shutil.which("named") is None:
        pytest.skip("BIND is missing (Debian: bind9)")
    addresses = [str(playground.layout.subnet[7 + number]) for number in range(count)]
    servers = NameServers(addresses, base64.b64encode(os.urandom(33)).decode())
    with ExitStack() as stack:
        for number in range(count):
            _start(stack, playground, servers, number)
        yield servers


@contextmanager
def as_host_resolver(playground: Playground, servers: NameServers) -> Iterator[None]:
    """Makes the primary the resolver of all nodes."""
    if not Path("/sys/class/net/unplugged").exists():
        pytest.skip("it replaces /etc/resolv.conf, so it needs tests/isolated.sh")
    resolver = playground.folder / "resolv.conf"
    resolver.write_text(f"nameserver {servers.addresses[0]}\n")
    resolver.chmod(0o644)
    subprocess.run(["mount", "--bind", resolver, "/etc/resolv.conf"], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", "/etc/resolv.conf"], check=True)


def _start(stack: ExitStack, playground: Playground, servers: NameServers, number: int) -> None:
    layout, name = playground.layout, f"ns{number}"
    host = replace(
        playground.node, address=layout.subnet[7 + number], namespace=f"orch-{layout.name}-{name}", port=name
    )
    stack.callback(network.remove_node, host)
    network.create_node(layout, host)
    folder = Path(tempfile.mkdtemp(prefix=name, dir=playground.folder))
    records = (f"@ NS ns{index}\nns{index} A {address}\n" for index, address in enumerate(servers.addresses))
    (folder / "zone").write_text(_ZONE + "".join(records))
    keys = "".join(f'key {key} {{algorithm hmac-sha256; secret "{servers.secret}";}};' for key in ("writer", "reader"))
    primary = 'type primary; file "zone"; update-policy {grant writer zonesub TXT;};'
    role = f"type secondary; primaries {{{servers.addresses[0]};}};" if number else primary
    (folder / "named.conf").write_text(f'{_OPTIONS}{keys} zone "example.com" {{{role}}};')
    program = shutil.copy(shutil.which("named") or "", folder)  # AppArmor keeps the original to its usual directories
    command = ["nsenter", f"--net={host.namespace_path}", program, "-g", "-n1", "-c", "named.conf"]
    with (folder / "log").open("wb") as log:
        process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=log, stderr=log))
    stack.callback(process.kill)

    def has_zone() -> bool:
        assert process.poll() is None, (folder / "log").read_text()
        with suppress(OSError, EOFError, dns.exception.DNSException):
            return bool(servers.challenges("example.com", number))
        return False

    wait_for(has_zone, "BIND to load the zone", 60)
