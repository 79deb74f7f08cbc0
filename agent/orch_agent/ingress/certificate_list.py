"""Adds, replaces and removes the TLS certificates of a running HAProxy, and keeps their files in sync."""

from orch_agent.errors import CommandRefused
from orch_agent.ingress import config, desired
from orch_agent.ingress.process import HaproxyFiles
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_support import loggers

log = loggers.get("ingress")


def _tls_names(host: str) -> str:
    """Returns the SNI names of a host, without and with a final dot. Browsers send a URL's final dot in SNI."""
    return f"{host} {host}."


class CertificateList:
    """The agent's copy of the certificate list (crt-list) of one HAProxy process, with methods to change the list."""

    def __init__(self, api: RuntimeApi, files: HaproxyFiles) -> None:
        self._api = api
        self._files = files
        #: The file names of each host's certificates. A host has two while its certificate is being replaced.
        self.by_host: dict[str, list[str]] = {}
        self._is_saved = False

    async def read(self) -> None:
        """Fills `by_host` from the certificate list of the running HAProxy."""
        for name, host, *_ in await self._api.rows(f"show ssl crt-list {config.CERTIFICATE_LIST}"):
            self.by_host.setdefault(host, []).append(name)

    def save(self) -> None:
        """Writes the certificate list to its file if it has changed, and deletes the PEM files that are not listed."""
        if self._is_saved:
            return
        hosts = {name: _tls_names(host) for host, names in self.by_host.items() for name in names}
        self._files.write(config.CERTIFICATE_LIST, config.lines_text(hosts))
        self._files.keep_certificates(hosts)
        self._is_saved = True

    async def set(self, host: str, pem: bytes | None) -> bool:
        """Adds or replaces a host's certificate in HAProxy, or removes it if `pem` is None.

        Returns:
            False if the new certificate is invalid or HAProxy refuses it. The host then keeps its old certificate.
        """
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
        # The answer is ignored, because the certificate may be left over from an interrupted attempt.
        await self._api.ask(f"new ssl cert {name}")
        try:
            await self._api.do(f"set ssl cert {name} <<\n{text}", "Transaction")
            await self._api.do(f"commit ssl cert {name}", "Success")
            # The SNI filter keeps the certificate from being served for its other names, which may belong to another
            # stack.
            await self._api.do(f"add ssl crt-list {config.CERTIFICATE_LIST} <<\n{name} {_tls_names(host)}\n", "Success")
        except CommandRefused:
            await self._api.ask(f"abort ssl cert {name}")
            await self._api.ask(f"del ssl cert {name}")
            raise
