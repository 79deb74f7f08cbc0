"""Real etcd members on loopback, and a TCP proxy that disturbs the way to them.

Whichever `etcd` and `etcdctl` are first on PATH are used. Mark tests that use this module `slow`, because
`tests/run.sh --quick` does not install them.
"""

import asyncio
import contextlib
import http.client
import ipaddress
import json
import os
import secrets
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from orch_proto.datastore_pb2 import DatastoreSpec
from orch_support.cancellation import TaskGroup

_TIMEOUT_S = 60
_CLIENT_PORT, _PEER_PORT = 2400, 2500


class Authority:
    """A CA that writes its own certificate, and those that it issues, to a directory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = f"CA {secrets.token_hex(4)}"
        self.ca_file = directory / "ca.crt"
        self._sign(self._certificate(self._name, self._key, 30, is_ca=True), self.ca_file)

    def issue(self, name: str, *, addresses: Sequence[str] = (), days: int = 30) -> tuple[Path, Path]:
        """Returns the files of a new certificate and its key. etcd takes its common name `name` as the user."""
        key = ec.generate_private_key(ec.SECP256R1())
        usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = self._certificate(name, key, days, is_ca=False).add_extension(usages, critical=False)
        if addresses:
            names = [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        cert_file, key_file = self.ca_file.with_name(f"{name}.crt"), self.ca_file.with_name(f"{name}.key")
        self._sign(builder, cert_file)
        key_file.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return cert_file, key_file

    def _certificate(
        self, name: str, key: ec.EllipticCurvePrivateKey, days: int, *, is_ca: bool
    ) -> x509.CertificateBuilder:
        expiry = datetime.now(UTC) + timedelta(days=days)
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, self._name)]))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(expiry - timedelta(days=abs(days) + 1))
            .not_valid_after(expiry)
            .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        )

    def _sign(self, builder: x509.CertificateBuilder, file: Path) -> None:
        file.write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


class EtcdServer:
    """An etcd cluster that runs during a `with` block. Members are numbered from 0. All methods block.

    Args:
        directory: Receives the data, the certificates and each member's log.
        members: The size of the cluster.
        tls: Whether to use TLS, and to require client certificates.
        quota_bytes: The size at which etcd refuses writes, or 0 for its default.
        election_ms: etcd's election timeout. The shortest lease is 1.5 times as long, rounded up to a second.
        flags: More arguments for each member. They override the others.
    """

    def __init__(
        self,
        directory: Path,
        *,
        members: int = 1,
        tls: bool = False,
        quota_bytes: int = 0,
        election_ms: int = 500,
        flags: Sequence[str] = (),
    ) -> None:
        assert shutil.which("etcd"), "etcd is missing: run deploy/prepare-host.sh --tests"
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        #: An address of its own, so that its ports are free whatever else runs, and stay free while a member is down.
        self.host = "127." + ".".join(str(1 + secrets.randbelow(254)) for _ in range(3))
        scheme = "https" if tls else "http"
        self.endpoints = [f"{scheme}://{self.host}:{_CLIENT_PORT + member}" for member in range(members)]
        self._peers = [f"{scheme}://{self.host}:{_PEER_PORT + member}" for member in range(members)]
        #: The arguments of members that start from now on.
        self.flags = [
            f"--heartbeat-interval={election_ms // 10}",
            f"--election-timeout={election_ms}",
            f"--quota-backend-bytes={quota_bytes}",
            "--pre-vote=true",
            "--logger=zap",
        ]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        #: With TLS: the CA of the members and their clients, and the files of a client named "root".
        self.authority = Authority(directory / "tls")
        self.ca_file = self.cert_file = self.key_file = ""
        if tls:
            self.ca_file = str(self.authority.ca_file)
            self.cert_file, self.key_file = map(str, self.authority.issue("root"))
            cert_file, key_file = self.authority.issue("member", addresses=[self.host, "127.0.0.1"])
            options = [f"cert-file={cert_file}", f"key-file={key_file}", f"trusted-ca-file={self.ca_file}"]
            self.flags += [f"--{side}{option}" for side in ("", "peer-") for option in (*options, "client-cert-auth")]
        self.flags += flags

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def spec(self, prefix: str = "", *, endpoints: Sequence[str] = ()) -> DatastoreSpec:
        """Returns a spec for this etcd. Without a prefix, each call picks a new one, so that tests can share it."""
        return DatastoreSpec(
            endpoints=endpoints or self.endpoints,
            prefix=prefix or f"/{secrets.token_hex(4)}/",
            ca_file=self.ca_file,
            cert_file=self.cert_file,
            key_file=self.key_file,
        )

    def start(self, *members: int) -> None:
        """Starts members, by default all that are not running, and waits until they answer."""
        members = members or tuple(member for member in range(len(self.endpoints)) if member not in self._processes)
        for member in members:
            command = ["etcd", *self._identity(member), *self.flags]
            command += [f"--{name}-client-urls={self.endpoints[member]}" for name in ("listen", "advertise")]
            with (self.directory / f"etcd{member}.log").open("ab") as log:
                self._processes[member] = subprocess.Popen(
                    [*command, f"--listen-peer-urls={self._peers[member]}"], stdout=log, stderr=log, env=_environment()
                )
        if 2 * len(self._processes) > len(self.endpoints):
            for member in members:
                self._wait_until_healthy(member)

    def kill(self, *members: int) -> None:
        """Kills members, by default all. Their data stays."""
        for member in members or tuple(self._processes):
            process = self._processes.pop(member)
            process.kill()
            process.wait()

    def pause(self, *members: int) -> None:
        """Freezes members. The kernel still accepts connections for them."""
        for member in members:
            self._processes[member].send_signal(signal.SIGSTOP)

    def resume(self, *members: int) -> None:
        """Undoes `pause`."""
        for member in members:
            self._processes[member].send_signal(signal.SIGCONT)

    def ctl(self, *arguments: str, stdin: bytes = b"") -> str:
        """Runs `etcdctl` against the running members and returns its output."""
        command = ["etcdctl", f"--command-timeout={_TIMEOUT_S}s", f"--dial-timeout={_TIMEOUT_S}s"]
        if self._processes:
            command.append("--endpoints=" + ",".join(self.endpoints[member] for member in self._processes))
        if self.ca_file:
            command += [f"--cacert={self.ca_file}", f"--cert={self.cert_file}", f"--key={self.key_file}"]
        done = subprocess.run([*command, *arguments], input=stdin, capture_output=True, env=_environment(), check=False)
        assert done.returncode == 0, done.stderr.decode(errors="replace")
        return done.stdout.decode(errors="replace")

    def leader(self) -> int:
        """Returns the member that leads etcd."""
        for _ in range(_TIMEOUT_S * 10):
            for row in json.loads(self.ctl("endpoint", "status", "--write-out=json")):
                if row["Status"].get("leader") == row["Status"]["header"]["member_id"]:
                    return self.endpoints.index(row["Endpoint"])
            time.sleep(0.1)
        raise TimeoutError("etcd has no leader")

    def compact(self) -> None:
        """Discards all history."""
        revision = json.loads(self.ctl("put", "compacted", "", "--write-out=json"))["header"]["revision"]
        self.ctl("compact", "--physical", str(revision))

    def restore(self, snapshot: Path) -> None:
        """Kills all members, replaces their data with a file from `etcdctl snapshot save`, and starts them."""
        self.kill()
        for member in range(len(self.endpoints)):
            shutil.rmtree(self.directory / f"etcd{member}")
            self.ctl("snapshot", "restore", str(snapshot), *self._identity(member))
        self.start()

    def split_off(self, member: int) -> None:
        """Restarts a member as a cluster of its own, where the others cannot reach it. Otherwise they would exit."""
        self.kill(member)
        self._peers[member] += "0"
        self.flags.append("--force-new-cluster")
        self.start(member)
        self.flags.pop()

    def _identity(self, member: int) -> list[str]:
        return [
            f"--name=etcd{member}",
            f"--data-dir={self.directory}/etcd{member}",
            f"--initial-advertise-peer-urls={self._peers[member]}",
            "--initial-cluster=" + ",".join(f"etcd{number}={url}" for number, url in enumerate(self._peers)),
        ]

    def _wait_until_healthy(self, member: int) -> None:
        for _ in range(_TIMEOUT_S * 50):
            if self._processes[member].poll() is not None:
                break
            if self.ca_file:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.check_hostname = False
                context.load_verify_locations(self.ca_file)
                context.load_cert_chain(self.cert_file, self.key_file)
                connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                    self.host, _CLIENT_PORT + member, timeout=_TIMEOUT_S, context=context
                )
            else:
                connection = http.client.HTTPConnection(self.host, _CLIENT_PORT + member, timeout=_TIMEOUT_S)
            with contextlib.suppress(ConnectionError), contextlib.closing(connection):
                # A member answers once it has joined the quorum. Unlike /health, this works on a full etcd too.
                connection.request("GET", "/version")
                connection.getresponse().read()
                return
            time.sleep(0.02)
        raise AssertionError("etcd did not start:\n" + (self.directory / f"etcd{member}.log").read_text()[-3000:])


def _environment() -> dict[str, str]:
    """Leaves out the variables that configure etcd or send its connections to a proxy."""
    return {"PATH": os.environ["PATH"], "ETCDCTL_API": "3"}


class Proxy:
    """Forwards connections from `url` to one etcd endpoint during a `with` block. It runs in a thread of its own."""

    def __init__(self, endpoint: str) -> None:
        target = urlsplit(endpoint)
        self._target = (target.hostname, target.port)
        self._listener = socket.create_server((str(target.hostname), 0))
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.url = f"{target.scheme}://{target.hostname}:{self._listener.getsockname()[1]}"
        #: How many bytes of requests and of answers are being held.
        self.held_bytes = {"requests": 0, "answers": 0}
        #: How long each answer takes longer.
        self.delay_s = 0.0
        self._open = {"requests": asyncio.Event(), "answers": asyncio.Event()}
        self._is_cut = False
        self._connections: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="etcd-proxy", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self._server = self._run(asyncio.start_server(self._accept, sock=self._listener))
        self.heal()
        return self

    def __exit__(self, *_: object) -> None:
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def hold(self, *, requests: bool = True, answers: bool = True) -> None:
        """Stops forwarding, but accepts connections: a black hole. `heal` delivers what was held."""
        for direction, is_held in (("requests", requests), ("answers", answers)):
            self._call(self._open[direction].clear if is_held else self._open[direction].set)

    def redirect(self, endpoint: str) -> None:
        """Sends new connections to another endpoint."""
        self._target = (urlsplit(endpoint).hostname, urlsplit(endpoint).port)

    def cut(self) -> None:
        """Breaks all connections, and every new one until `heal`. What was held is lost."""
        self._is_cut = True
        self.break_connections()

    def break_connections(self) -> None:
        """Breaks the present connections. What was held is lost."""
        self._call(lambda: [task.cancel() for task in self._connections])

    def heal(self) -> None:
        """Undoes `hold` and `cut`."""
        self._is_cut = False
        self.hold(requests=False, answers=False)

    def _call(self, function: Callable[[], object]) -> None:
        async def call() -> None:
            function()

        self._run(call())

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_TIMEOUT_S)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_cut:
            writer.transport.abort()
            return
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            from_etcd, to_etcd = await asyncio.open_connection(*self._target)
            try:
                async with TaskGroup() as group:
                    group.create_task(self._forward("requests", reader, to_etcd))
                    group.create_task(self._forward("answers", from_etcd, writer))
            finally:
                to_etcd.transport.abort()

    async def _forward(self, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                self.held_bytes[direction] += len(data)
                try:
                    await self._open[direction].wait()
                finally:
                    self.held_bytes[direction] -= len(data)
                if self.delay_s and direction == "answers":
                    asyncio.get_running_loop().call_later(self.delay_s, writer.write, data)
                else:
                    writer.write(data)
                await writer.drain()

    async def _close(self) -> None:
        self._is_cut = True
        self._server.close()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in self._connections:
                task.cancel()
            await asyncio.wait(others, timeout=0.1)
        await asyncio.sleep(0)  # lets the transports close their sockets
