"""Stores a node's TLS identity on disk: its certificate, its private key and its trusted root certificates.

The three files are replaced atomically. `certificates` is a symlink to an immutable directory, and saving writes a new
directory and then swaps the link. So a reader never sees a mismatched certificate and key, even after a crash.

The node also keeps its last certificate from each retired root CA, but never connects with these certificates. They
only prove the node's ID when an admin joins the node to a cluster that was restored from a backup made before the root
was rotated.
"""

import json
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from orch_model.access.certificate_roles import CertificateRole
from orch_rpc import certificates
from orch_rpc.certificates import CertificateInfo
from orch_rpc.errors import FailedPrecondition, InvalidArgument, Unauthenticated
from orch_support import clock
from orch_support.state_files import remove_file, sync_directory, write_file

DIRECTORY_NAME: Final = "certificates"
_CERTIFICATE: Final = "node.crt"
_KEY: Final = "node.key"
_ROOTS: Final = "root.crt"
_RETIRED: Final = "retired-certificates.json"
_RETIRED_ROOTS: Final = 16
_READ_ATTEMPTS: Final = 5  # a read is retried if the identity was replaced in the meantime
_MAX_FILE_BYTES: Final = 64 * 1024

RESTORE_OR_LEAVE: Final = (
    "restore it from a backup and restart orchd, or run orch cluster leave --force and join again as a new node; "
    "volumes and images are kept"
)
REJOIN: Final = (
    "join again with a token (orch cluster join --token TOKEN HOST:2377; print one on a manager with "
    "orch cluster token worker): the node keeps its ID and its volumes"
)
FORMER_MANAGER_ADVICE: Final = (
    "a former manager may still have the cluster's CA key and join tokens; "
    "unless you trust its host, rotate the root CA: orch cluster ca --rotate"
)


@dataclass(frozen=True, slots=True)
class Identity:
    """The TLS credentials of a node or a user.

    Raises:
        InvalidArgument: a part is invalid, or the certificate does not match the key.
    """

    #: The certificate, followed by the cross-signed root during root CA rotation.
    certificate_pem: bytes
    #: The certificate's private key.
    key_pem: bytes = field(repr=False)
    #: One or more trusted root certificates.
    roots_pem: bytes
    #: The parsed fields of the certificate.
    facts: CertificateInfo = field(init=False)

    def __post_init__(self) -> None:
        certificates.check_key_matches(self.certificate_pem, self.key_pem)
        certificates.parse_all(self.roots_pem)
        object.__setattr__(self, "facts", certificates.facts(self.certificate_pem))

    @property
    def name(self) -> str:
        """The node ID or user name."""
        return self.facts.subject.name

    @property
    def role(self) -> CertificateRole:
        """The role that the certificate grants."""
        return self.facts.subject.role

    @property
    def cluster_id(self) -> str:
        """The ID of the cluster that issued the certificate."""
        return self.facts.subject.cluster_id

    @property
    def roots_digest(self) -> str:
        """The digest of the trusted root certificates, which does not depend on their order."""
        return certificates.bundle_digest(self.roots_pem)

    def check_valid(self, now_unix_ms: int | None = None) -> None:
        """Checks that the certificate has not expired.

        Raises:
            Unauthenticated: the certificate has expired.
        """
        now = clock.now_unix_ms() if now_unix_ms is None else now_unix_ms
        expiry_ms = self.facts.not_after_unix_ms
        if now < expiry_ms:
            return
        day = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expiry_ms / 1000))
        if self.role.is_node:
            raise Unauthenticated(
                f"cannot connect to the cluster as node {self.name}", f"its certificate expired on {day}", REJOIN
            )
        raise Unauthenticated(
            f"cannot connect to the cluster as user {self.name}",
            f"the certificate expired on {day}",
            "ask an admin for a new one: orch user create",
        )


class IdentityStore:
    """Loads and saves a node's certificate, key and trusted roots in its state directory.

    Args:
        state_dir: the node's state directory, which must exist.
        reader_group_id: the group of the node's manager, which may read the identity but not change it.
    """

    def __init__(self, state_dir: Path, reader_group_id: int | None = None) -> None:
        self._reader_group_id = reader_group_id
        self._link = state_dir / DIRECTORY_NAME

    @property
    def directory(self) -> Path:
        """The directory that contains `node.crt`, `node.key` and `root.crt`."""
        return self._link

    def load(self) -> Identity | None:
        """Returns the stored identity, or None if there is none.

        Raises:
            FailedPrecondition: the identity exists but is unusable.
        """
        for _ in range(_READ_ATTEMPTS):
            generation = self.generation()
            if not generation:
                return None
            directory = self._link.parent / generation
            try:
                parts = [_read(directory / name) for name in (_CERTIFICATE, _KEY, _ROOTS)]
            except FileNotFoundError as error:
                if self.generation() != generation:
                    continue
                raise self._unusable(f"{error.filename} is missing") from error
            except OSError as error:
                raise self._unusable(str(error)) from error
            try:
                return Identity(*parts)
            except InvalidArgument as error:
                raise self._unusable(str(error)) from error
        raise self._unusable("it keeps changing while it is being read")

    def generation(self) -> str:
        """Returns a value that changes with every `save`, or an empty string if there is no identity.

        Raises:
            FailedPrecondition: the path is not a symbolic link.
        """
        try:
            return str(self._link.readlink())
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise self._unusable("it is not a symbolic link to a certificate directory") from error

    def save(self, identity: Identity) -> None:
        """Replaces the stored identity atomically and durably.

        Raises:
            OSError: the write failed. The previous identity is kept.
        """
        self.generation()  # raises if the path is not a symbolic link
        self._retire_for(identity)
        parent = self._link.parent
        directory = parent / f"{DIRECTORY_NAME}-{secrets.token_hex(8)}"
        new_link = parent / f"{directory.name}.link"
        directory.mkdir(mode=0o700)
        try:
            write_file(directory / _CERTIFICATE, identity.certificate_pem)
            write_file(directory / _KEY, identity.key_pem)
            write_file(directory / _ROOTS, identity.roots_pem)
            self._share(directory)
            new_link.symlink_to(directory.name)
            new_link.rename(self._link)
        except BaseException:
            new_link.unlink(missing_ok=True)
            shutil.rmtree(directory, ignore_errors=True)
            raise
        sync_directory(parent)
        self._remove_others(keep=directory.name)

    def share(self) -> None:
        """Lets the manager's group read an identity that was saved without it, by a restore or an older version."""
        self._share(self._link)

    def _share(self, directory: Path) -> None:
        if self._reader_group_id is not None:
            for name in (_CERTIFICATE, _KEY, _ROOTS, "."):
                os.chown(directory / name, -1, self._reader_group_id)
                (directory / name).chmod(0o750 if name == "." else 0o640)

    def forget(self) -> None:
        """Removes the identity when the node leaves its cluster."""
        remove_file(self._link)
        remove_file(self._link.with_name(_RETIRED))
        self._remove_others(keep="")

    def retired(self) -> list[Identity]:
        """Returns the node's last identity from each retired root CA, newest first.

        Returns an empty list if the file of retired identities is missing or damaged.
        """
        try:
            stored = json.loads(self._link.with_name(_RETIRED).read_bytes())
            return [Identity(*map(str.encode, parts)) for parts in stored]
        except FileNotFoundError, ValueError, TypeError, InvalidArgument:
            return []

    def _retire_for(self, successor: Identity) -> None:
        """Adds the stored identity to the retired identities, if `successor` was issued by a different root CA."""
        try:
            current = self.load()
        except FailedPrecondition:
            return
        if current is None or current.facts.issuer_key_id == successor.facts.issuer_key_id:
            return
        kept = [current, *(each for each in self.retired() if each.facts.issuer_key_id != current.facts.issuer_key_id)]
        parts = [[each.certificate_pem.decode(), each.key_pem.decode(), each.roots_pem.decode()] for each in kept]
        write_file(self._link.with_name(_RETIRED), json.dumps(parts[:_RETIRED_ROOTS]).encode())

    def _remove_others(self, *, keep: str) -> None:
        """Deletes all identity directories except the one named `keep`, and the leftovers of interrupted writes."""
        for directory in self._link.parent.glob(f"{DIRECTORY_NAME}-*"):
            if directory.is_symlink():
                directory.unlink(missing_ok=True)
            elif directory.name != keep:
                shutil.rmtree(directory, ignore_errors=True)

    def _unusable(self, why: str) -> FailedPrecondition:
        return FailedPrecondition(f"cannot use the identity in {self._link}", why, RESTORE_OR_LEAVE)


class IdentitySource:
    """A thread-safe cache of the stored identity that reloads it when it changes.

    Args:
        store: the store to read from.
        on_error: called when a new identity cannot be read. The previous one stays in use.
    """

    def __init__(self, store: IdentityStore, on_error: Callable[[Exception], None] = lambda _error: None) -> None:
        self._store = store
        self._on_error = on_error
        self._lock = threading.Lock()
        self._generation = ""
        self._identity: Identity | None = None

    def current(self) -> Identity:
        """Returns the current identity.

        Raises:
            FailedPrecondition: the identity is missing or unusable.
        """
        with self._lock:
            try:
                generation = self._store.generation()
                if generation != self._generation or self._identity is None:
                    self._identity = self._store.load() or self._identity
                    self._generation = generation
            except FailedPrecondition as error:
                if self._identity is None:
                    raise
                self._on_error(error)
            if self._identity is None:
                raise FailedPrecondition(
                    "cannot connect to the cluster", "this node has no certificate", "join a cluster: orch cluster join"
                )
            return self._identity


def _read(path: Path) -> bytes:
    with path.open("rb") as stream:
        return stream.read(_MAX_FILE_BYTES)
