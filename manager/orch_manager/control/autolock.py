"""Autolock: a restarted manager cannot read its state until a user supplies the unlock key.

The key is stored in the Cluster object, which only managers hold. Each manager seals its data keys with it, so a stolen
disk reveals nothing.
"""

from __future__ import annotations

import base64
import binascii
import secrets
from typing import Final

from orch_manager.errors import translate_errors
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_model.enums import enum_word
from orch_proto.control_pb2 import UnlockKeyAction
from orch_proto.objects_pb2 import Cluster
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_support import loggers

_log = loggers.get("control")
KEY_BYTES: Final = 32
_PREFIX: Final = "ORCHKEY-1-"


def format_key(key: bytes) -> str:
    """Formats a key for display. An empty key yields an empty string."""
    return _PREFIX + base64.b32encode(key).decode().rstrip("=").lower() if key else ""


def parse_key(text: str) -> bytes:
    """Parses the text form of an unlock key.

    Raises:
        InvalidArgument: the text is not a valid unlock key.
    """
    body = text.strip().removeprefix(_PREFIX).upper()
    try:
        key = base64.b32decode(body + "=" * (-len(body) % 8))
    except binascii.Error:
        key = b""
    if not text.strip().startswith(_PREFIX) or len(key) != KEY_BYTES:
        raise InvalidArgument(
            "cannot unlock",
            "this is not a valid unlock key",
            f"use the key that `orch cluster lock` printed, which starts with {_PREFIX}",
        )
    return key


def current_key(clusters: list[Cluster]) -> bytes:
    """Returns the current unlock key, which is empty if autolock is off."""
    return clusters[0].unlock_key if clusters else b""


class UnlockKeys:
    """The handler for requests that show or change the unlock key."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def handle(self, action: UnlockKeyAction.ValueType) -> str:
        """Performs an action and returns the resulting key as text.

        Raises:
            InvalidArgument: the action is unknown.
            FailedPrecondition: the action requires autolock.
        """
        what = "cannot access the unlock key"
        if action == UnlockKeyAction.UNLOCK_KEY_ACTION_SHOW:
            return format_key(current_key(self._store.all(Cluster)))
        if action not in (
            UnlockKeyAction.UNLOCK_KEY_ACTION_LOCK,
            UnlockKeyAction.UNLOCK_KEY_ACTION_ROTATE,
            UnlockKeyAction.UNLOCK_KEY_ACTION_DISABLE,
        ):
            raise InvalidArgument(what, f"unknown action {action}")
        new = secrets.token_bytes(KEY_BYTES)

        def write(transaction: Transaction) -> bytes:
            clusters = transaction.all(Cluster)
            if not clusters:
                raise FailedPrecondition(what, "there is no cluster", "create one with orch cluster init")
            key = current_key(clusters)
            edited = transaction.edit(Cluster, clusters[0].id)
            if action == UnlockKeyAction.UNLOCK_KEY_ACTION_DISABLE:
                key = b""
            elif action == UnlockKeyAction.UNLOCK_KEY_ACTION_ROTATE:
                if not key:
                    raise FailedPrecondition(what, "the cluster is not locked", "lock it first: orch cluster lock")
                key = new
            else:
                key = key or new
            edited.spec.autolock = bool(key)
            edited.unlock_key = key
            transaction.update(edited)
            return key

        with translate_errors(what):
            key = await self._store.update(write, reason="unlock key")
        _log.info("autolock.changed", action=enum_word(UnlockKeyAction, action))
        return format_key(key)
