"""Provides the web UI's TLS certificate: from configured files, or else from the cluster's CA."""

import asyncio
import hashlib
import socket
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from orch import FailedPrecondition, LocalSockets
from orch_proto import defaults
from orch_support.state_files import write_file

_RELOAD_S: Final = 5.0


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    reload_at_s: float


class WebUiCertificate:
    """Loads the web UI's TLS certificate, and reloads it periodically to pick up a replacement.

    Args:
        sockets: the connection to this node's manager, which issues the certificate if there are no files.
        own_dir: where to keep a certificate from the cluster.
        names: the names for a certificate from the cluster, in addition to the address that the browser connects to.
        files: the paths of the certificate and its key, or empty to use the cluster's CA.
    """

    def __init__(self, sockets: LocalSockets, own_dir: Path, names: Sequence[str], files: Sequence[Path]) -> None:
        self._sockets = sockets
        self._own_dir = own_dir
        self._names = names
        self._files = files
        #: The cached TLS contexts, by the local address that the browser connected to.
        self._contexts: dict[str, _Loaded] = {}
        self._loading = asyncio.Lock()

    async def context(self, client: socket.socket) -> ssl.SSLContext:
        """Returns the TLS context for a browser's connection. Raises `OrchError` if there is no certificate."""
        local_address = client.getsockname()[0].removeprefix("::ffff:")
        async with self._loading:
            if local_address not in self._contexts or self._contexts[local_address].reload_at_s < time.monotonic():
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                try:
                    certificate, *key = self._files or [await self._issued(*self._names, local_address)]
                    context.load_cert_chain(certificate, key[0] if key else None, password="")
                except OSError as error:
                    advice = "check --ui-cert and --ui-key"
                    raise FailedPrecondition("cannot load the web UI's certificate", str(error), advice) from error
                self._contexts[local_address] = _Loaded(context, time.monotonic() + _RELOAD_S)
            return self._contexts[local_address].context

    async def _issued(self, *names: str) -> Path:
        """Returns the path of a PEM file with a key and a certificate for `names` from the cluster's CA.

        The file is on a tmpfs, and is reused across gateway restarts for half of the certificate's lifetime, because
        browsers warn about each new certificate.
        """
        issued = await self._sockets.client().cluster.issue_server_certificate(*names, for_browsers=True)
        digest = hashlib.sha256(issued.roots_pem + " ".join(names).encode()).hexdigest()
        path = self._own_dir / f"page-{digest[:16]}.pem"
        if not path.exists() or time.time() - path.stat().st_mtime > defaults.WEB_UI_CERTIFICATE_MS / 1000 / 2:
            write_file(path, issued.key_pem + issued.certificate_pem)
        return path
