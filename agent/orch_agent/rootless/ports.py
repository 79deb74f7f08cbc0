"""Publishes ports in rootless mode, where slirp4netns listens on the host and forwards into the namespaces.

The desired forwards are reconciled with those that slirp4netns reports, so a missed change or a restart is repaired
automatically.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from orch_agent.rootless import slirp
from orch_network.protocol import PublishedPort
from orch_support import loggers

log = loggers.get("rootless")
POLL_INTERVAL_S = 0.2  # Cheap: a check compares two sets in memory.
RECONCILE_INTERVAL_S = 30.0
ANY_ADDRESS = "0.0.0.0"  # noqa: S104 -- the default for published ports
UNPRIVILEGED = 1024
#: A port forward of slirp4netns: the protocol, the host address and the port.
type Forward = tuple[str, str, int]


def desired_forwards(ports: Collection[PublishedPort]) -> frozenset[Forward]:
    """Returns the forwards that slirp4netns needs for the published ports."""
    return frozenset((port.protocol, port.host_ip or ANY_ADDRESS, port.published) for port in ports)


def refusal_reason(forward: Forward, response: str) -> str:
    """Explains to the user why slirp4netns cannot listen on a port."""
    _, _, port = forward
    if port < UNPRIVILEGED:
        return (
            f"ports below {UNPRIVILEGED} need root: publish a higher one, or as root run "
            f"sysctl net.ipv4.ip_unprivileged_port_start={port}"
        )
    return f"another process on this host probably uses the port ({response}): stop it, or publish another port"


class PortForwarder:
    """Keeps slirp4netns's forwards in sync with the published ports.

    Args:
        api: the slirp4netns API socket.
        published: returns the currently published ports.
        report: called with the reasons why ports could not be published, by service ID.
    """

    def __init__(
        self,
        api: Path,
        published: Callable[[], Collection[PublishedPort]],
        report: Callable[[Mapping[str, str]], None] = lambda _reasons: None,
    ) -> None:
        self._api = api
        self._published = published
        self._report = report
        self._refused: dict[Forward, str] = {}

    async def run(self) -> None:
        """Keeps slirp4netns's port forwards in sync with the published ports, until cancelled.

        Existing forwards stay in place after the cancellation.
        """
        done: frozenset[Forward] | None = None
        done_at = 0.0
        while True:
            published = self._published()
            desired = desired_forwards(published)
            if desired != done or time.monotonic() - done_at > RECONCILE_INTERVAL_S:
                try:
                    await asyncio.to_thread(self.reconcile, desired)
                    done = desired
                    done_at = time.monotonic()
                    self._report(self.reasons(published))
                except (OSError, ValueError) as error:
                    log.warning("ports.not_forwarded", why=str(error), then="retrying")
                    await asyncio.sleep(1.0)
            await asyncio.sleep(POLL_INTERVAL_S)

    def reasons(self, published: Collection[PublishedPort]) -> dict[str, str]:
        """Returns the reasons why ports could not be published, by service ID."""
        reasons: dict[str, str] = {}
        for port in published:
            for forward in desired_forwards([port]) & self._refused.keys():
                reasons[port.service_id] = f"port {port.published} is not published: {self._refused[forward]}"
        return reasons

    def reconcile(self, desired: frozenset[Forward]) -> None:
        """Adds and removes port forwards in slirp4netns so that it has exactly the `desired` ones.

        A port that slirp4netns refuses is logged once, and retried on every call.

        Raises:
            OSError, ValueError: a request to slirp4netns failed.
        """
        present: dict[Forward, int] = {
            (entry["proto"], entry["host_addr"], int(entry["host_port"])): int(entry["id"])
            for entry in slirp.call(self._api, "list_hostfwd")["entries"]
        }
        for forward in sorted(present.keys() - desired):
            slirp.call(self._api, "remove_hostfwd", id=present[forward])
        self._refused = {forward: reason for forward, reason in self._refused.items() if forward in desired}
        for forward in sorted(desired - present.keys()):
            protocol, address, port = forward
            where = {"host_addr": address, "host_port": port, "guest_addr": slirp.GUEST_ADDRESS, "guest_port": port}
            try:
                slirp.call(self._api, "add_hostfwd", proto=protocol, **where)
            except ValueError as error:
                if forward not in self._refused:
                    reason = self._refused[forward] = refusal_reason(forward, str(error))
                    log.warning("port.not_published", port=f"{address}:{port}/{protocol}", why=reason)
            else:
                self._refused.pop(forward, None)
                log.info("port.published", port=f"{address}:{port}/{protocol}")
