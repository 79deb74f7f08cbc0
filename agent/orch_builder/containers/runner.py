"""The interface through which the builder executes RUN steps."""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from orch_images.errors import NotPermitted


class Output(Protocol):
    """A callback that receives the output of a RUN step, line by line."""

    def __call__(self, line: str, /, *, is_error: bool = False) -> None:
        """Receives one line of output, without its newline.

        `is_error` marks a line from standard error. It is only set if the command has `splits_streams`.
        """


@dataclass(frozen=True, slots=True)
class StepMount:
    """A mount in the container of a RUN step, which exists only while the command runs."""

    #: An absolute path inside the container.
    target: str
    #: A path on the host; empty for a tmpfs.
    source: str
    read_only: bool
    #: For a tmpfs: `size=...` and `mode=...`.
    options: tuple[str, ...] = ()


class BuildNetwork(Protocol):
    """A build's own network, with outbound access."""

    #: The address at which steps reach the node.
    host_gateway: str
    #: Whether the build is a team's. Like the team's tasks, its steps then get no raw sockets, and cannot send from
    #: ports on which others expect clients.
    is_confined: bool

    def namespace(self) -> str:
        """Returns the path of the network namespace."""
        ...

    def resolv_conf(self) -> str:
        """Returns the contents of /etc/resolv.conf for this network."""
        ...

    def call[Result](self, function: Callable[[], Result]) -> Result:
        """Calls a function inside the network namespace."""
        ...

    def close(self) -> None:
        """Removes the network."""
        ...


@dataclass(frozen=True, slots=True)
class RunSettings:
    """Settings that apply to all RUN steps of a build."""

    #: The mode for steps without --network: default, host or none.
    network: str = "default"
    #: Extra entries for /etc/hosts: IP addresses by host name.
    hosts: Mapping[str, str] = field(default_factory=dict)
    #: Size of /dev/shm.
    shm_bytes: int | None = None
    #: Soft and hard limits by name, such as nofile. Negative values mean unlimited.
    ulimits: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    #: Whether both the client and the node allow --security=insecure.
    may_be_insecure: bool = False
    #: The network for the mode `default`. If None, steps use the host's network.
    own_network: BuildNetwork | None = None
    may_use_host_network: bool = True

    def network_for(self, mode: str) -> BuildNetwork | None:
        """Returns the build's own network if `mode` selects it, and None otherwise.

        Raises:
            NotPermitted: the mode is `host`, and this build may not use it.
        """
        if mode == "host" and not self.may_use_host_network:
            raise NotPermitted(
                "the host's network needs an administrator and a node that does not deny host-network; "
                "use the default network"
            )
        return self.own_network if mode == "default" else None

    def download[Result](self, fetch: Callable[[], Result]) -> Result:
        """Calls `fetch` in the network that the build uses for downloads, and returns its result.

        That is the host's network in the mode `host`, and otherwise the build's own. As in Docker, the mode `none`
        applies only to RUN, not to ADD.
        """
        network = self.network_for("host" if self.network == "host" else "default")
        return network.call(fetch) if network else fetch()


@dataclass(frozen=True, slots=True)
class StepCommand:
    """The command of a RUN step, with the overlay file system, mounts and network that it runs in."""

    #: The lower layers, topmost first. There is always at least one.
    lower_dirs: tuple[str, ...]
    upper_dir: str
    work_dir: str
    args: tuple[str, ...]
    env: tuple[str, ...]
    working_dir: str
    user: str
    mounts: tuple[StepMount, ...] = ()
    #: Whether the command uses the host's network. If False, it joins `network`, or has no connectivity if that is
    #: None.
    host_network: bool = True
    settings: RunSettings = RunSettings()
    #: Whether the command gets all capabilities and all of the node's devices.
    is_insecure: bool = False
    #: An event that cancels the command. It is set when another step of the build fails.
    stop: threading.Event | None = None
    network: BuildNetwork | None = None
    #: Whether standard error is reported separately from standard output. The order between their lines is then lost.
    splits_streams: bool = False


class StepRunner(Protocol):
    """An executor of build commands. Implementations must be thread-safe."""

    def run(self, command: StepCommand, output: Output) -> int:
        """Runs a command and returns its exit code (128 + n for signal n). Its changes are left in `upper_dir`.

        Raises:
            BuildError: the command failed to start or was cancelled through `stop`.
        """
        ...
