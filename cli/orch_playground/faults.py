"""Stores the injected network faults in a file, so that later commands can see them."""

import json
from dataclasses import dataclass, field
from typing import override

from orch_playground.layout import Layout
from orch_playground.partition import Cuts


@dataclass(frozen=True)
class Delay:
    """The latency added to a node's packets in each direction.

    Args:
        delay_ms: The minimum delay.
        jitter_ms: The maximum extra delay, drawn uniformly per packet. Packets are not reordered.
    """

    delay_ms: float
    jitter_ms: float = 0.0

    @override
    def __str__(self) -> str:
        more = f" to {self.delay_ms + self.jitter_ms:g}" if self.jitter_ms else ""
        return f"delayed by {self.delay_ms:g}{more} ms"


@dataclass(frozen=True)
class Faults:
    """The network faults that are currently injected into a playground: partitions, and delays by hostname."""

    cuts: Cuts = frozenset()
    delays: dict[str, Delay] = field(default_factory=dict)


def load(layout: Layout) -> Faults:
    """Returns the network partitions and delays that are active in a playground, from its faults file.

    There are none if the file is missing, as after a host reboot.
    """
    try:
        content = json.loads(layout.faults_file.read_text(encoding="utf-8"))
        return Faults(
            frozenset((str(source), str(target)) for source, target in content["cuts"]),
            {str(node): Delay(float(delay), float(jitter)) for node, (delay, jitter) in content["delays"].items()},
        )
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return Faults()


def save(layout: Layout, faults: Faults) -> None:
    """Atomically writes a playground's active partitions and delays to its faults file."""
    content = {
        "cuts": sorted(faults.cuts),
        "delays": {node: [delay.delay_ms, delay.jitter_ms] for node, delay in faults.delays.items()},
    }
    temporary = layout.faults_file.with_suffix(".new")
    temporary.write_text(json.dumps(content), encoding="utf-8")
    temporary.rename(layout.faults_file)
