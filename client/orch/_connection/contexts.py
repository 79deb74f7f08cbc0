"""Loads and saves contexts, which tell the client how to reach a cluster.

A context contains either the managers' addresses and a user certificate, or an ssh address. The files are in
``$ORCH_CONFIG``, or ``~/.config/orch`` by default::

    current               name of the current context
    contexts/NAME.json    one context, including its private key (mode 0600)

Export and import use the same self-contained format.
"""

import json
import os
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

from orch_rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, OrchError, Unauthenticated
from orch_rpc.ssh_addresses import SSH_SCHEME, parse_ssh_url
from orch_support.clock import now_unix_ms
from orch_support.state_files import write_file

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", re.ASCII)
_FORMAT: Final = 1
_MAX_FILE_BYTES: Final = 256 * 1024
_MAX_ENDPOINTS: Final = 64
#: The name of the built-in context, which connects to the local Unix socket and has no file.
DEFAULT_CONTEXT: Final = "default"


@dataclass(frozen=True, slots=True)
class Context:
    """The addresses of a cluster and the user's credentials for it.

    Raises:
        InvalidArgument: the name is invalid or reserved, or the ssh address is invalid.
    """

    #: The context's name: up to 63 letters, digits, ``_``, ``.`` and ``-``.
    name: str
    #: The managers' addresses as ``host:port``, which are tried in order. Alternatively, a single
    #: ``ssh://[USER@]HOST[:PORT]``, which needs no certificate.
    endpoints: tuple[str, ...]
    #: The user certificate (PEM).
    certificate: str = ""
    #: The private key (PEM).
    key: str = field(default="", repr=False)
    #: The trusted root certificates (PEM).
    roots: str = ""
    #: Free text for ``orch context ls``.
    description: str = ""
    #: When the certificate expires, in milliseconds since the Unix epoch, or 0 if that is unknown.
    expires_at_unix_ms: int = 0

    def __post_init__(self) -> None:
        _check_name(self.name)
        if self.ssh_url:
            parse_ssh_url(self.ssh_url)
            if len(self.endpoints) > 1 or self.certificate or self.key or self.roots:
                why = "an ssh address cannot be combined with other addresses or a certificate"
                raise InvalidArgument(f"invalid context {self.name!r}", why, "create a context for each")

    @property
    def ssh_url(self) -> str:
        """The ssh address, or an empty string if the context uses a certificate."""
        return next((each for each in self.endpoints if each.startswith(SSH_SCHEME)), "")

    def check_valid(self) -> None:
        """Checks that the context's certificate has not expired, and raises `Unauthenticated` if it has."""
        if 0 < self.expires_at_unix_ms <= now_unix_ms():
            day = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(self.expires_at_unix_ms / 1000))
            what, why = f"cannot connect with the context {self.name}", f"the certificate expired on {day}"
            raise Unauthenticated(what, why, "ask an admin for a new one: orch user create")

    def to_json(self) -> str:
        """Serialises the context, including its private key."""
        values = {
            "orch_context": _FORMAT,
            "name": self.name,
            "description": self.description,
            "endpoints": list(self.endpoints),
            "certificate": self.certificate,
            "key": self.key,
            "roots": self.roots,
            "expires_at_unix_ms": self.expires_at_unix_ms,
        }
        return json.dumps(values, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str, source: str, name: str = "") -> Self:
        """Parses a context in the format of `to_json`, such as the file from ``orch user create``.

        Args:
            text: the contents of the file.
            source: the file name, for error messages.
            name: overrides the context's name in the file.

        Raises:
            InvalidArgument: the text is not a valid context.
        """
        what, advice = f"cannot read the context in {source}", "export it again: orch context export"
        try:
            values = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(what, f"it is not valid JSON ({error})", advice) from error
        if not isinstance(values, Mapping) or values.get("orch_context") != _FORMAT:
            raise InvalidArgument(what, "it is not in a supported context format", advice)
        endpoints, expiry_ms = values.get("endpoints"), values.get("expires_at_unix_ms", 0)
        texts = {key: values.get(key, "") for key in ("name", "description", "certificate", "key", "roots")}
        has_texts = all(isinstance(each, str) for each in texts.values())
        if not (has_texts and isinstance(endpoints, list) and isinstance(expiry_ms, int)):
            raise InvalidArgument(what, "a field is missing or invalid", advice)
        if not 0 < len(endpoints) <= _MAX_ENDPOINTS or not all(isinstance(each, str) for each in endpoints):
            raise InvalidArgument(what, f"it must list between 1 and {_MAX_ENDPOINTS} addresses", "export it again")
        texts["name"] = name or texts["name"]
        return cls(endpoints=tuple(endpoints), expires_at_unix_ms=expiry_ms, **texts)


def _check_name(name: str) -> str:
    """Validates a context name and returns it.

    Raises:
        InvalidArgument: the name is invalid or reserved.
    """
    if name == DEFAULT_CONTEXT:
        raise InvalidArgument(
            f"the context name {DEFAULT_CONTEXT!r} is reserved for the local manager", "", "choose another name"
        )
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"invalid context name {name!r}",
            "it is too long or contains unsupported characters",
            "use letters, digits, _ . and -",
        )
    return name


class ContextStore:
    """The current user's saved contexts, by default in ``$ORCH_CONFIG`` or ``~/.config/orch``."""

    def __init__(self, directory: Path | None = None) -> None:
        base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
        self._directory = directory or Path(os.environ.get("ORCH_CONFIG") or os.path.join(base, "orch"))

    def _path(self, name: str) -> Path:
        return self._directory / "contexts" / f"{_check_name(name)}.json"

    def names(self) -> list[str]:
        """Returns the sorted names of all saved contexts."""
        return sorted(path.stem for path in (self._directory / "contexts").glob("*.json"))

    def load(self, name: str) -> Context:
        """Loads a context.

        Raises:
            NotFound: the context does not exist.
            InvalidArgument: its file cannot be read.
        """
        path = self._path(name)
        try:
            with path.open(encoding="utf-8") as stream:
                text = stream.read(_MAX_FILE_BYTES)
        except FileNotFoundError as error:
            raise NotFound(f"there is no context {name!r}", "", "`orch context ls` lists the contexts") from error
        except (OSError, UnicodeDecodeError) as error:
            raise InvalidArgument(f"cannot read the context {name!r}", str(error), f"check {path}") from error
        return Context.from_json(text, str(path), name)

    def save(self, context: Context, *, replace: bool = False) -> None:
        """Saves a context.

        Raises:
            AlreadyExists: the context already exists and ``replace`` is false.
        """
        path = self._path(context.name)
        if path.exists() and not replace:
            advice = f"import it with --replace, or remove it first: orch context rm {context.name}"
            raise AlreadyExists(f"the context {context.name!r} already exists", "", advice)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(path, context.to_json().encode())

    def remove(self, name: str) -> None:
        """Deletes a saved context, including its private key.

        Raises:
            NotFound: the context does not exist.
            FailedPrecondition: it is the current context, as set with `use`.
        """
        if self._saved_current() == name:
            raise FailedPrecondition(
                f"cannot remove the context {name!r}",
                "it is in use",
                f"switch to another one first: orch context use {DEFAULT_CONTEXT}",
            )
        try:
            self._path(name).unlink()
        except FileNotFoundError as error:
            raise NotFound(f"there is no context {name!r}", "", "`orch context ls` lists the contexts") from error

    def current(self) -> str:
        """Returns the name of the current context: ``$ORCH_CONTEXT``, or else the name set with `use`.

        If neither is set, the result is `DEFAULT_CONTEXT`.

        Raises:
            InvalidArgument: the file that stores the name is damaged. Falling back to the default context would send
                commands to the wrong cluster.
        """
        return os.environ.get("ORCH_CONTEXT") or self._saved_current()

    def _saved_current(self) -> str:
        path = self._directory / "current"
        try:
            name = path.read_text(encoding="utf-8", errors="replace").strip()
        except FileNotFoundError:
            return DEFAULT_CONTEXT
        if not _NAME.fullmatch(name):
            choices = ", ".join([DEFAULT_CONTEXT, *self.names()])
            raise InvalidArgument(
                "cannot tell which context is in use",
                f"{path} is damaged",
                f"run orch context use with one of: {choices}",
            )
        return name

    def load_intact(self) -> list[Context]:
        """Returns all saved contexts, skipping those whose files are damaged or unreadable."""
        found = []
        for name in self.names():
            with suppress(OrchError):
                found.append(self.load(name))
        return found

    def use(self, name: str) -> None:
        """Sets the current context.

        Raises:
            NotFound: the context does not exist.
        """
        if name != DEFAULT_CONTEXT:
            self.load(name)
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self._directory / "current", f"{name}\n".encode())
