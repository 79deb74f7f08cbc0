"""The socket of the web UI, which is open while the node is a manager."""

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.gateway.activation import GatewayActivator
from orch_agent.gateway.node_sockets import tcp_listener
from orch_model.gateway_listeners import WEB_UI, WEB_UI_TLS, WEB_UI_URL_FILE, GatewayListener
from orch_rpc.addresses import Address
from orch_support import loggers
from orch_support.state_files import replacing

log = loggers.get("gateway")
_RETRY_S: Final = 5.0
_COPY_INTERVAL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class WebUiOptions:
    """Where and how a manager serves the web UI."""

    #: The address to listen on. None turns the web UI off.
    address: Address | None = None
    #: The origin that browsers use, if it differs from the address.
    url: str = ""
    #: The certificate file and the key file. Without them, the cluster's CA issues a certificate if one is needed.
    files: tuple[str, ...] = ()

    def copies(self, run_dir: Path) -> list[Path]:
        """Returns where the gateway finds its copies of `files`, which themselves are usually only for root to read."""
        return [run_dir / name for name in ("ui-cert.pem", "ui-key.pem")[: len(self.files)]]

    def gateway_arguments(self, run_dir: Path) -> list[str]:
        """Returns the command-line arguments that pass the web UI's URL and TLS files to the gateway process."""
        return ["--page-url", self.url, "--page-files", *map(str, self.copies(run_dir))]


class WebUiSocket:
    """The listening socket of the web UI. While it is open, a file tells the local manager the web UI's URL."""

    def __init__(self, gateway: GatewayActivator, run_dir: Path, options: WebUiOptions) -> None:
        self._gateway = gateway
        self._url_file = run_dir / WEB_UI_URL_FILE
        self._options = options
        is_plain = options.address is None or (options.address.is_loopback and not options.files)
        self._listener = GatewayListener(WEB_UI if is_plain else WEB_UI_TLS)
        self._retry: asyncio.TimerHandle | None = None
        self._copies = options.copies(run_dir)
        self._next_copy: asyncio.TimerHandle | None = None

    def open(self, advertised_host: str) -> None:
        """Opens the web UI's socket, unless the web UI is turned off, and writes its URL to a file for the manager.

        If the port is in use, this logs one warning and keeps retrying in the background.
        """
        is_retry = self._retry is not None
        self.close()
        if (address := self._options.address) is None:
            return
        scheme = "http" if self._listener.kind == WEB_UI else "https"
        reachable = Address(advertised_host, address.port) if address.is_unspecified else address
        self._copy_files()
        try:
            self._gateway.add(self._listener, tcp_listener(address))
            with replacing(self._url_file) as stream:
                os.fchmod(stream.fileno(), 0o644)  # for the manager
                stream.write((self._options.url or f"{scheme}://{reachable}").encode())
        except (OSError, ValueError) as error:
            if not is_retry:
                log.warning("ui.not_listening", why=str(error), advice="free the port, or change --ui")
            self._retry = asyncio.get_running_loop().call_later(_RETRY_S, self.open, advertised_host)

    def _copy_files(self, last_error: str = "") -> None:
        """Copies the certificate and its key for the gateway, and repeats that in order to pick up a renewal."""
        if not self._copies:
            return
        error = ""
        try:
            for source, copy in zip(self._options.files, self._copies, strict=True):
                self._gateway.account.write_shared(copy, Path(source).read_bytes())
        except OSError as failure:
            error = str(failure)
        if error and error != last_error:
            log.warning("ui.no_certificate", why=error, advice="check --ui-cert and --ui-key")
        self._next_copy = asyncio.get_running_loop().call_later(_COPY_INTERVAL_S, self._copy_files, error)

    def close(self) -> None:
        """Closes the web UI's socket, which disconnects all browsers, and deletes its files in the run directory."""
        for timer in (self._retry, self._next_copy):
            if timer is not None:
                timer.cancel()
        self._retry = self._next_copy = None
        for path in (self._url_file, *self._copies):
            path.unlink(missing_ok=True)
        self._gateway.remove(self._listener)
