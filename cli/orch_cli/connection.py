"""Connects a command to its cluster."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any

import orch
from orch_cli.errors import format_error
from orch_rpc.errors import rpc_errors

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub


def connect(
    arguments: argparse.Namespace, on_notice: orch.NoticeHandler | None = None
) -> AbstractAsyncContextManager[orch.Client]:
    """Connects to the cluster that ``--host`` and ``--stale`` select. Notices go to standard error by default."""
    return orch.connect(arguments.host, stale=arguments.stale, on_notice=on_notice or print_notice)


def print_notice(notice: orch.Notice) -> None:
    """Prints a notice to standard error."""
    end = "\r\n" if sys.stderr.isatty() else "\n"  # `orch exec` puts the terminal in raw mode
    print(format_error(*notice), end=end, file=sys.stderr)


# ---- everything below is to be removed ---------------------------------------------------------------

calling = rpc_errors


@asynccontextmanager
async def control(host: str = "") -> AsyncIterator[ControlAsyncStub]:
    """To be removed: use `connect`."""
    stale = os.environ.get("ORCH_STALE", "") not in ("", "0")
    async with orch.connect(host, stale=stale, on_notice=print_notice) as cluster:
        stub: Any = cluster._connection.control  # noqa: SLF001
        stub.cluster, stub.connection = cluster, cluster._connection  # noqa: SLF001
        yield stub


def connection_of(stub: Any) -> Any:
    """To be removed."""
    return stub.connection
