"""Manages the key for autolock, with which a restarted manager cannot read its state until a user unlocks it.

The unlock key is stored in the Cluster object, which only managers have. Each manager encrypts its key file with it, so
a stolen disk reveals nothing.
"""

import base64
import binascii
import secrets
from typing import Final

from orch_manager.errors import translate_errors
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_model.enums import enum_word
from orch_proto.control_pb2 import (
    UNLOCK_KEY_ACTION_DISABLE,
    UNLOCK_KEY_ACTION_LOCK,
    UNLOCK_KEY_ACTION_ROTATE,
    UnlockKeyAction,
)
from orch_proto.objects_pb2 import Cluster
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_support import loggers

_log = loggers.get("control")
KEY_BYTES: Final = 32
_PREFIX: Final = "ORCHKEY-1-"


def format_key(key: bytes) -> str:
    """Returns an unlock key in the `ORCHKEY-1-...` form that users see, or "" for an empty key."""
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
            f"use the key that `orch cluster unlock-key` prints, which starts with {_PREFIX}",
        )
    return key


def current_key(clusters: list[Cluster]) -> bytes:
    """Returns the current unlock key, which is empty if autolock is off."""
    return clusters[0].unlock_key if clusters else b""


async def change_key(store: Store, action: UnlockKeyAction.ValueType) -> bytes:
    """Turns autolock on or off, or rotates the unlock key. Returns the resulting key, or b"" if autolock is off.

    Raises:
        InvalidArgument: the request names no action.
        FailedPrecondition: there is no key to rotate.
    """
    what = "cannot change the unlock key"
    new = secrets.token_bytes(KEY_BYTES)
    if action not in (UNLOCK_KEY_ACTION_LOCK, UNLOCK_KEY_ACTION_ROTATE, UNLOCK_KEY_ACTION_DISABLE):
        raise InvalidArgument(what, "the request names no action")

    def write(transaction: Transaction) -> bytes:
        cluster = transaction.edit(Cluster, transaction.all(Cluster)[0].id)
        if action == UNLOCK_KEY_ACTION_ROTATE and not cluster.unlock_key:
            raise FailedPrecondition(what, "the cluster is not locked", "lock it first: orch cluster update --autolock")
        if action == UNLOCK_KEY_ACTION_DISABLE:
            cluster.unlock_key = b""
        elif action == UNLOCK_KEY_ACTION_ROTATE or not cluster.unlock_key:
            cluster.unlock_key = new
        cluster.spec.autolock = bool(cluster.unlock_key)
        transaction.update(cluster)
        return cluster.unlock_key

    with translate_errors(what):
        key = await store.update(write, reason="unlock key")
    _log.info("autolock.changed", action=enum_word(UnlockKeyAction, action))
    return key
