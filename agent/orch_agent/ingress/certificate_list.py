"""Changes the certificates of a running HAProxy, and their files."""

from __future__ import annotations

from orch_agent.errors import CommandRefused
from orch_agent.ingress import config, desired
from orch_agent.ingress.process import HaproxyFiles
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_support import loggers

log = loggers.get("ingress")


def _tls_names(host: str) -> str:
    """Browsers keep a URL's final dot in the handshake."""
    return f"{host} {host}."


class CertificateList:
    """The certificates of one HAProxy process."""

    def __init__(self, api: RuntimeApi, files: HaproxyFiles) -> None:
        self._api = api
        self._files = files
        #: The file names of each host's certificates. There are two while one is replaced.
        self.by_host: dict[str, list[str]] = {}
        self._is_saved = False

    async def read(self) -> None:
        """Reads the list from HAProxy."""
        for name, host, *_ in await self._api.rows(f"show ssl crt-list {config.CERTIFICATE_LIST}"):
            self.by_host.setdefault(host, []).append(name)

    def save(self) -> None:
        """Writes the list if it has changed, and deletes the certificates that it no longer names."""
        if self._is_saved:
            return
        hosts = {name: _tls_names(host) for host, names in self.by_host.items() for name in names}
        self._files.write(config.CERTIFICATE_LIST, config.lines_text(hosts))
        self._files.keep_certificates(hosts)
        self._is_saved = True

    async def set(self, host: str, pem: bytes | None) -> bool:
        """Adds, replaces or removes a host's certificate. Returns False if it is refused; the old one then stays."""
        names = self.by_host.setdefault(host, [])
        name = ""
        try:
            if pem is not None:
                if (file := desired.certificate_file(host, pem)) is None:
                    raise CommandRefused("it is not PEM, or is too large")  # noqa: TRY301
                name, text = file
                if name not in names:
                    await self._add(host, name, text)
                    names.append(name)
        except CommandRefused as error:
            log.warning("ingress.certificate_refused", host=host, why=str(error))
            return False
        for old in [each for each in names if each != name]:
            await self._api.do(f"del ssl crt-list {config.CERTIFICATE_LIST} {old}", "deleted")
            await self._api.do(f"del ssl cert {old}", "deleted")
            names.remove(old)
            self._is_saved = False
        if not names:
            del self.by_host[host]
        return True

    async def _add(self, host: str, name: str, text: str) -> None:
        self._files.write(name, text)
        self._is_saved = False
        await self._api.ask(f"new ssl cert {name}")  # it may be left over from an interrupted attempt
        try:
            await self._api.do(f"set ssl cert {name} <<\n{text}", "Transaction")
            await self._api.do(f"commit ssl cert {name}", "Success")
            # Naming the host keeps a certificate from being served for its other names, which may be another stack's.
            await self._api.do(f"add ssl crt-list {config.CERTIFICATE_LIST} <<\n{name} {_tls_names(host)}\n", "Success")
        except CommandRefused:
            await self._api.ask(f"abort ssl cert {name}")
            await self._api.ask(f"del ssl cert {name}")
            raise
