"""Life cycle commands: create, run, start, state, kill and delete."""

from __future__ import annotations

import os

from orch_runtime.errors import ContainerNotFound, InvalidConfig, StartFailed, WrongState
from orch_runtime.oci.cgroup import ContainerCgroup
from orch_runtime.oci.cli.options import DEFAULT_ROOT
from orch_runtime.oci.lifecycle import delete, start
from orch_runtime.oci.state import ContainerRecord, StateDirectory, oci_state, send_signal
from orch_runtime.signals import signal_number
from orch_runtime.values import replace, write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.oci.cli import CommandLog
    from orch_runtime.oci.cli.options import Arguments
    from orch_runtime.oci.launch import CreateRequest


def open_store(arguments: Arguments) -> StateDirectory:
    """Returns the state directory given by `--root`, or the user's default."""
    own = os.environ.get("XDG_RUNTIME_DIR", "") if os.geteuid() else ""
    return StateDirectory(os.path.abspath(arguments.root or (f"{own}/orch-runtime" if own else DEFAULT_ROOT)))


def load(arguments: Arguments) -> tuple[StateDirectory, ContainerRecord]:
    """Returns the state directory and the record of the container named on the command line."""
    store = open_store(arguments)
    return store, store.load(arguments.id)


def container_status(store: StateDirectory, record: ContainerRecord) -> str:
    """Returns the container's status, including `paused`."""
    status = store.status(record)
    return "paused" if status == "running" and ContainerCgroup(record.cgroup).frozen() else status


def preserved(arguments: Arguments) -> tuple[int, ...]:
    """Returns the descriptors to pass on, from `--preserve-fds` and LISTEN_FDS (sd_listen_fds(3))."""
    from orch_runtime.oci.launch import preserved_descriptors  # noqa: PLC0415 -- start-up time

    inherited = os.environ.get("LISTEN_FDS", "")
    count = int(arguments.preserve_fds) + (int(inherited) if inherited.isdigit() else 0)
    if not 0 <= count <= 4096:
        raise InvalidConfig("--preserve-fds", f"{count} must be between 0 and 4096")
    return preserved_descriptors(count)


def warn(log: CommandLog, warnings: list[str]) -> None:
    """Logs warnings."""
    for warning in warnings:
        log.write("warning", warning)


def _request(arguments: Arguments) -> CreateRequest:
    from orch_runtime.oci.launch import CreateRequest  # noqa: PLC0415 -- start-up time

    bundle = os.path.realpath(arguments.bundle)
    return CreateRequest(
        id=arguments.id,
        bundle=bundle,
        config_path=os.path.abspath(arguments.config) if arguments.config else f"{bundle}/config.json",
        pid_file=arguments.pid_file,
        console=-1,
        preserved=preserved(arguments),
        pivot=not arguments.no_pivot,
        with_cgroup=arguments.cgroup_manager != "disabled",
        notify=os.environ.get("NOTIFY_SOCKET", ""),
    )


def _create(arguments: Arguments, log: CommandLog) -> int:
    from orch_runtime.oci.launch import Launcher  # noqa: PLC0415 -- start-up time

    request = _request(arguments)
    if arguments.console_socket:
        from orch_runtime.oci.cli.console import connect_console  # noqa: PLC0415 -- terminals only

        request = replace(request, console=connect_console(arguments.console_socket))
    launcher = Launcher(open_store(arguments), request)
    try:
        launcher.create()
    finally:
        warn(log, launcher.warnings)
    return 0


def _run(arguments: Arguments, log: CommandLog) -> int:
    from orch_runtime.oci.cli import console  # noqa: PLC0415 -- start-up time
    from orch_runtime.oci.launch import Launcher, kill_child, read_config  # noqa: PLC0415

    store = open_store(arguments)
    request = _request(arguments)
    ours = None
    if arguments.console_socket:
        request = replace(request, console=console.connect_console(arguments.console_socket))
    elif not arguments.detach:
        process = read_config(request.config_path)[0].get("process")
        if isinstance(process, dict) and process.get("terminal") is True:
            ours, console_fd = console.console_socketpair()
            request = replace(request, console=console_fd)
    launcher = Launcher(store, request)
    try:
        record = launcher.create()
    finally:
        warn(log, launcher.warnings)
    try:
        warn(log, start(store, record, wait_for_ready=arguments.detach))
    except StartFailed:
        kill_child(record.pid)
        if os.path.exists(store.directory(record.id)):
            warn(log, delete(store, record, force=True))
        raise
    if arguments.detach:
        return 0
    if ours is not None:
        from orch_runtime.oci.cli.relay import relay_terminal  # noqa: PLC0415 -- terminals only

        relay_terminal(console.receive_terminal(ours))
    code = console.wait_forwarding(record.pid)
    if not arguments.keep:
        warn(log, delete(store, record, force=True))
    return code


def _start(arguments: Arguments, log: CommandLog) -> int:
    store, record = load(arguments)
    warn(log, start(store, record))
    return 0


def _state(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    store, record = load(arguments)
    print(write_json(oci_state(record, container_status(store, record)), "  "))
    return 0


def _kill(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    number = signal_number(arguments.signal or "TERM")
    store, record = load(arguments)
    cgroup = ContainerCgroup(record.cgroup, record.pid)
    if arguments.all:
        for pid in cgroup.processes():
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                continue
    elif store.status(record) == "stopped":
        raise WrongState(f"container not running: {record.id} is stopped")
    else:
        send_signal(record, number)
    if number == 9 and cgroup.frozen():
        cgroup.freeze(frozen=False)
    return 0


def _delete(arguments: Arguments, log: CommandLog) -> int:
    try:
        store, record = load(arguments)
    except ContainerNotFound:
        if arguments.force:
            # Clean up after a `create` that was killed before it wrote the state file.
            open_store(arguments).remove(arguments.id)
            return 0
        raise
    warn(log, delete(store, record, force=arguments.force))
    return 0


HANDLERS = {"create": _create, "run": _run, "start": _start, "state": _state, "kill": _kill, "delete": _delete}
