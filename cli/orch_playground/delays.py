"""Adds network latency to playground nodes, by passing their traffic through the `delay_line` process."""

import subprocess
from collections.abc import Mapping
from typing import Final

from orch import FailedPrecondition, InvalidArgument
from orch_playground import delay_line, network, tools
from orch_playground.faults import Delay
from orch_playground.layout import Layout
from orch_playground.processes import in_network_namespace, kill_until_gone
from orch_support.interpreter import PYTHON_MODULE
from orch_support.units import parse_duration_ns

_KILL_TIMEOUT_S: Final = 5.0
_MAX_DELAY_MS: Final = 60_000.0
#: The `gso_max_segs` of a delayed node. It disables segmentation offload, so that each packet is a separate frame.
_ONE_SEGMENT: Final = 1
_SEGMENTS: Final = 65_535


def parse_milliseconds(text: str) -> float:
    """Converts ``50``, ``50ms`` or ``1.5s`` to milliseconds.

    Raises:
        InvalidArgument: The duration is invalid or longer than a minute.
    """
    try:
        value = parse_duration_ns(f"{text}ms" if text[-1:].isdigit() else text) / 1_000_000
    except ValueError:
        value = -1.0
    if not 0 <= value <= _MAX_DELAY_MS:
        raise InvalidArgument(
            f"cannot delay packets by {text!r}",
            "expected a duration of up to 60 s",
            "use milliseconds, such as 50 or 50ms",
        )
    return value


def apply(layout: Layout, delays: Mapping[str, Delay]) -> None:
    """Sets the network delays of a playground's nodes to `delays`, by hostname, and removes all other delays.

    This restarts the delay line process, so frames in flight are lost.

    Raises:
        FailedPrecondition: The host cannot create TAP devices.
        OrchError: The kernel rejected a change.
    """
    kill_until_gone(lambda: in_network_namespace(layout.switch_path), _KILL_TIMEOUT_S)
    running = [node for node in layout.hosts if node.namespace_path.exists()]
    slow = {node.hostname: delays[node.hostname] for node in running if node.hostname in delays}
    if slow:
        _start(layout, slow)
    commands = []
    for node in running:
        if node.hostname in slow:
            tap = delay_line.tap_name(node.port)
            commands += [f"link set {node.port} nomaster", f"link set {tap} master {network.BRIDGE} up"]
        else:
            commands += [f"link set {node.port} master {network.BRIDGE}"]
        segments = _ONE_SEGMENT if node.hostname in slow else _SEGMENTS
        tools.run("ip", "-netns", node.namespace, "link", "set", "eth0", "gso_max_segs", str(segments))
    tools.run("ip", "-netns", layout.switch, "-batch", "-", stdin="\n".join(commands))


def _start(layout: Layout, slow: Mapping[str, Delay]) -> None:
    words = [f"{node}={delay.delay_ms},{delay.jitter_ms}" for node, delay in slow.items()]
    command = [tools.find("nsenter"), f"--net={layout.switch_path}", "--"]
    command += [*PYTHON_MODULE, "orch_playground.delay_line", *words]
    with (layout.run_root / "delay.log").open("ab") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, cwd="/", start_new_session=True
        )
    assert process.stdout is not None
    with process.stdout as output:
        if output.readline().strip() != b"ready":
            raise FailedPrecondition(
                "cannot delay packets",
                "the delay process did not start",
                f"see {log.name}, and check that /dev/net/tun exists",
            )


def is_delay_line_running(layout: Layout) -> bool:
    """Returns whether the process that delays packets is running. Without it, delayed nodes are unreachable."""
    return bool(in_network_namespace(layout.switch_path))
