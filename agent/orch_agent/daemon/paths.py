"""Where a node keeps its files, and what its command line sets."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from orch_agent.image_jobs.gc import Watermarks
from orch_proto.types_pb2 import GenericResource


@dataclass(frozen=True, slots=True)
class NodePaths:
    """The node's directories, sockets and local settings."""

    state_dir: Path
    run_dir: Path
    runtime_root: Path
    network_root: Path
    manager_socket: Path
    #: The slirp4netns API socket in rootless mode, otherwise None.
    slirp_socket: Path | None = None
    #: The privileges that this node allows containers to have. See `orch_model.access.privileges`.
    policies: tuple[str, ...] = ()
    #: The resources that the node offers besides CPU and memory.
    generic_resources: tuple[GenericResource, ...] = ()
    #: The directories with CDI specifications.
    cdi_dirs: tuple[str, ...] = ()
    #: The disk usage thresholds for image garbage collection. None disables automatic collection.
    image_marks: Watermarks | None = None
    #: The port of the web page, or 0 if it is off.
    page_port: int = 0

    @property
    def ingress_dir(self) -> Path:
        """The directory of HAProxy's files."""
        return self.run_dir / "ingress"
