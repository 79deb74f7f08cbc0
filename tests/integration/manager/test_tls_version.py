"""All of orch's clients and servers require TLS 1.3."""

import asyncio
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from orch import Context, ContextStore
from orch_model.access.certificate_roles import CertificateRole
from support.cluster.playground_driver import ORCH
from support.rpc.real_manager import RealManager, with_manager
from support.rpc.servers import TestCluster, store_with

pytestmark = pytest.mark.slow

#: Imports the program's entry point as its script would, and then calls a server.
_CLIENT = """
import sys
import {module}
import asyncio
from pathlib import Path
from orch_rpc.identity import IdentityStore
from orch_rpc.tls import manager_channel

async def main():
    async with manager_channel(sys.argv[1], IdentityStore(Path(sys.argv[2])).load()) as channel:
        await channel.unary_unary("/a/b")(b"", timeout=20)

try:
    asyncio.run(main())
except Exception as error:
    print(error)
"""


def negotiated_version(port: int, newest: ssl.TLSVersion, certificate: Path) -> str:
    """Returns the TLS version negotiated by a client limited to `newest`, or an empty string on failure."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = newest
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(certificate)
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=20) as connection,
            context.wrap_socket(connection) as encrypted,
        ):
            return encrypted.version() or ""
    except OSError:
        return ""


def test_a_manager_speaks_tls_1_3_only(tmp_path: Path) -> None:
    """Both manager ports reject a client that supports only TLS 1.2."""

    async def scenario(manager: RealManager) -> None:
        identity = manager.cluster.worker()
        certificate = tmp_path / "client.pem"
        certificate.write_bytes(identity.certificate_pem + identity.key_pem)
        for port in (manager.address.port, manager.address.port + 1):
            assert await asyncio.to_thread(negotiated_version, port, ssl.TLSVersion.TLSv1_3, certificate) == "TLSv1.3"
            assert await asyncio.to_thread(negotiated_version, port, ssl.TLSVersion.TLSv1_2, certificate) == ""

    with_manager(tmp_path, scenario)


@pytest.mark.parametrize("program", ["orch_agent.orchd", "orch", "orch_manager.__main__", "command line"])
def test_clients_require_tls_1_3(tmp_path: Path, program: str) -> None:
    """Clients reject a server that supports only TLS 1.2, even if its certificate is valid."""
    cluster = TestCluster()
    store_with(tmp_path / "client", cluster.worker())
    manager = cluster.manager()
    (tmp_path / "server.pem").write_bytes(manager.certificate_pem + manager.key_pem)

    def call(address: str) -> None:
        if program == "command line":  # Its imports are lazy, so they have another order.
            user = cluster.user("ann", CertificateRole.USER_ADMIN)
            pems = (pem.decode() for pem in (user.certificate_pem, user.key_pem, user.roots_pem))
            ContextStore(tmp_path).save(Context("test", (address,), *pems), replace=True)
            command = [ORCH, "--host", "test", "service", "ls"]
        else:
            command = [sys.executable, "-c", _CLIENT.format(module=program), address, tmp_path / "client"]
        # This process has imported `orch_rpc`, and the program must not inherit the restriction.
        environment = {"ORCH_CONFIG": str(tmp_path)}
        subprocess.run(command, env=environment, check=program != "command line", capture_output=True, timeout=40)

    async def handshake_versions(newest: ssl.TLSVersion) -> list[str]:
        versions: list[str] = []

        async def on_connect(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            versions.append(writer.get_extra_info("ssl_object").version())
            writer.close()

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / "server.pem")
        context.maximum_version = newest
        context.set_alpn_protocols(["h2"])
        server = await asyncio.start_server(on_connect, "127.0.0.1", 0, ssl=context)
        async with server:
            await asyncio.to_thread(call, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        return versions

    assert "TLSv1.3" in asyncio.run(handshake_versions(ssl.TLSVersion.TLSv1_3))
    assert asyncio.run(handshake_versions(ssl.TLSVersion.TLSv1_2)) == []
