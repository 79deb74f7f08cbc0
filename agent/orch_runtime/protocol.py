"""The typed responses and events that clients receive from the supervisor's socket, ROOT/runtime.sock.

`orch_kernel.packets.wire` describes the packets. Responses may arrive out of order.

After `subscribe`, the supervisor also sends {"event":"exit"|"oom",...}. Events are not replayed, so a client must list
the containers after reconnecting.

Clients parse messages into the classes below, and ignore keys that a newer supervisor may add. The supervisor does not
import this module.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, convert, field

from orch_runtime.names import EVENT_EXIT, EVENT_OOM


class ContainerState(Struct, frozen=True):
    """The state of a container. Times are Unix milliseconds, or 0 if the event has not happened.

    `exit_code` is 128 + N after signal N, as in a shell. `exit_known` is False if the code was lost when a keeper died.
    """

    id: str
    status: str
    pid: int = 0
    created_at_unix_ms: int = 0
    started_at_unix_ms: int = 0
    finished_at_unix_ms: int = 0
    exit_code: int = 0
    exit_signal: int = 0
    exit_known: bool = True
    oom_killed: bool = False
    annotations: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    logs_dropped: int = 0


class ExecResult(Struct, frozen=True):
    """The result of an exec. `output` interleaves stdout and stderr, truncated to the requested limit."""

    exit_code: int
    output: str
    timed_out: bool = False
    truncated: bool = False


class NetworkStats(Struct, frozen=True):
    """The traffic counters of one network interface inside a container."""

    interface: str
    receive_bytes: int
    receive_packets: int
    receive_errors: int
    receive_dropped: int
    transmit_bytes: int
    transmit_packets: int
    transmit_errors: int
    transmit_dropped: int


class ContainerStats(Struct, frozen=True):
    """The resource usage of a container. A limit of 0 means unlimited."""

    id: str
    started_at_unix_ms: int = 0
    cpu_usage_ns: int = 0
    cpu_user_ns: int = 0
    cpu_system_ns: int = 0
    cpu_periods: int = 0
    cpu_throttled_periods: int = 0
    cpu_throttled_ns: int = 0
    memory_usage_bytes: int = 0
    memory_working_set_bytes: int = 0
    memory_rss_bytes: int = 0
    memory_cache_bytes: int = 0
    memory_limit_bytes: int = 0
    memory_failures: int = 0
    oom_kills: int = 0
    pids_current: int = 0
    pids_limit: int = 0
    block_read_bytes: int = 0
    block_write_bytes: int = 0
    networks: tuple[NetworkStats, ...] = ()


class ExitEvent(Struct, frozen=True):
    """The event that the supervisor sends to subscribers when a container's init process has exited."""

    id: str
    code: int
    signal: int
    oom_killed: bool
    finished_at_unix_ms: int


class OomEvent(Struct, frozen=True):
    """The event that the supervisor sends when a container runs out of memory. The container may still be running."""

    id: str


def parse_state(values: Mapping[str, Any]) -> ContainerState:
    """Converts the fields of a supervisor's response into a ContainerState."""
    return convert(values, ContainerState)


def parse_exec(values: Mapping[str, Any]) -> ExecResult:
    """Converts the supervisor's response to an `exec` request into an ExecResult."""
    return convert(values, ExecResult)


def parse_stats(values: Mapping[str, Any]) -> ContainerStats:
    """Converts one container's entry in the supervisor's `stats` response into a ContainerStats."""
    return convert(values, ContainerStats)


def parse_event(message: Mapping[str, Any]) -> ExitEvent | OomEvent | None:
    """Converts an event from the supervisor into an ExitEvent or an OomEvent. Returns None for other event types."""
    if message.get("event") == EVENT_EXIT:
        return convert(message, ExitEvent)
    if message.get("event") == EVENT_OOM:
        return convert(message, OomEvent)
    return None
