"""Real servers for backups. For a playground, pass the host's address on its bridge, or an address on `lo`.

The servers keep their data and keys in `folder`, so one that is started again on the same port is the same target.
A directory needs no server: the nodes of a playground see the host's files.
"""

import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from orch_proto.backups_pb2 import BackupTarget
from support.cluster.playground_driver import wait_for
from support.docker.clients import CACHE, SERVE, USERS
from support.free_ports import free_ports

S3_KEYS = {"AWS_ACCESS_KEY_ID": "backups", "AWS_SECRET_ACCESS_KEY": "only-for-tests"}


@dataclass(frozen=True)
class ServedTarget:
    """A target whose server is running."""

    target: BackupTarget
    #: The URL and its options, for `orch backup target set` and `orch cluster restore --from`.
    arguments: tuple[str, ...]
    #: Where the server keeps the repositories.
    directory: Path
    port: int
    process: subprocess.Popen[bytes]


@contextmanager
def s3_target(folder: Path, address: str = "127.0.0.1", port: int = 0, *, tls: bool = False) -> Iterator[ServedTarget]:
    """Runs an S3 server that checks signatures. With `tls`, it has a self-signed certificate."""
    program = _installed("rclone/bin/rclone")
    port = port or free_ports()
    bucket = folder / "buckets/backups"
    bucket.mkdir(parents=True, exist_ok=True)
    (folder / "keys.env").write_text("".join(f"{name}={value}\n" for name, value in S3_KEYS.items()))
    target = BackupTarget(url=f"s3:{'https' if tls else 'http'}://{address}:{port}/backups", environment=S3_KEYS)
    arguments = [target.url, "--env-file", str(folder / "keys.env")]
    command = [program, "serve", "s3", "buckets", f"--addr={address}:{port}", "--config=", "--log-file=log"]
    # It must notice what a test does to the files. With a cache time of 0, it spins after a large upload.
    command += [f"--auth-key={','.join(S3_KEYS.values())}", "--dir-cache-time=100ms", "--cache-dir=cache"]
    if tls:
        if not (folder / "ca.pem").exists():
            request = "openssl req -x509 -newkey ed25519 -nodes -keyout tls.key -out ca.pem -subj /CN=s3 -addext"
            subprocess.run([*request.split(), f"subjectAltName=IP:{address}"], cwd=folder, check=True)
        command += ["--cert=ca.pem", "--key=tls.key"]
        arguments += ["--ca-file", str(folder / "ca.pem")]
        target.ca_pem = (folder / "ca.pem").read_bytes()
    with _serving(command, folder, address, port) as process:
        yield ServedTarget(target, tuple(arguments), bucket, port, process)


@contextmanager
def sftp_target(
    folder: Path, address: str = "127.0.0.1", port: int = 0, *, options: str = ""
) -> Iterator[ServedTarget]:
    """Runs sshd, which allows only SFTP. `options` are those of sftp-server."""
    prefix = _installed("sshd")
    port = port or free_ports()
    directory = folder / "backups"
    directory.mkdir(parents=True, exist_ok=True)
    key, host_key, known_hosts = folder / "key", folder / "host_key", folder / "known_hosts"
    for path in (key, host_key):
        if not path.exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
    known_hosts.write_text(f"[{address}]:{port} {host_key.with_suffix('.pub').read_text()}")
    (folder / "passwd").write_text(USERS)
    (folder / "sshd_config").write_text(
        f"ListenAddress {address}:{port}\nHostKey {host_key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\n"
        f"PidFile none\nSubsystem sftp internal-sftp\nForceCommand internal-sftp {options}\n"
        "KexAlgorithms curve25519-sha256\n"
    )
    url = f"sftp://ann@{address}:{port}/{directory}"
    target = BackupTarget(url=url, ssh_key=key.read_bytes(), known_hosts=known_hosts.read_text())
    arguments = (url, "--ssh-key", str(key), "--known-hosts", str(known_hosts))
    with _serving(["unshare", "--mount", "sh", "-ec", SERVE.format(prefix=prefix)], folder, address, port) as process:
        yield ServedTarget(target, arguments, directory, port, process)


def _installed(path: str) -> str:
    if not (CACHE / path).exists():
        pytest.skip(f"{path} is missing: run tests/scripts/install-clients.sh --ci")
    return str(CACHE / path)


@contextmanager
def _serving(command: Sequence[str], folder: Path, address: str, port: int) -> Iterator[subprocess.Popen[bytes]]:
    def listens() -> bool:
        assert process.poll() is None, (folder / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex((address, port)) == 0

    with subprocess.Popen(command, cwd=folder) as process:
        try:
            wait_for(listens, "the backup target listens")
            yield process
        finally:
            process.kill()
