"""Commands that act on a running container: exec, pause, resume and update."""

from __future__ import annotations

import sys

from orch_runtime.errors import InvalidConfig, WrongState
from orch_runtime.oci.cgroup import ContainerCgroup
from orch_runtime.oci.cli.lifecycle import container_status, load, preserved, warn
from orch_runtime.oci.lifecycle import update
from orch_runtime.values import read_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from orch_runtime.oci.cli import CommandLog
    from orch_runtime.oci.cli.options import Arguments


def _exec_process(arguments: Arguments, config: dict[str, Any]) -> dict[str, Any]:
    """Returns the OCI process to run: the `--process` file, or the container's process with the flags applied."""
    if arguments.process:
        from orch_runtime.oci.launch import read_config  # noqa: PLC0415 -- start-up time

        return read_config(arguments.process)[0]
    process: dict[str, Any] = dict(config["process"])
    process["args"] = arguments.args
    process["terminal"] = arguments.tty
    process["env"] = [*process.get("env", []), *arguments.env]
    if arguments.cwd:
        process["cwd"] = arguments.cwd
    if arguments.user:
        uid, _, gid = arguments.user.partition(":")
        if not uid.isdigit() or (gid and not gid.isdigit()):
            raise InvalidConfig("--user", f"{arguments.user!r} must be a numeric UID or UID:GID")
        process["user"] = {**process.get("user", {}), "uid": int(uid), **({"gid": int(gid)} if gid else {})}
    if arguments.additional_gids:
        process["user"] = {**process.get("user", {}), "additionalGids": arguments.additional_gids}
    if arguments.apparmor:
        process["apparmorProfile"] = arguments.apparmor
    if arguments.process_label:
        process["selinuxLabel"] = arguments.process_label
    if arguments.no_new_privs:
        process["noNewPrivileges"] = True
    if arguments.cap:
        sets = dict(process.get("capabilities") or {})
        for name in ("bounding", "effective", "permitted"):
            sets[name] = [*sets.get(name, []), *(cap for cap in arguments.cap if cap not in sets.get(name, []))]
        process["capabilities"] = sets
    process.pop("oomScoreAdj", None)
    return process


def _exec(arguments: Arguments, log: CommandLog) -> int:
    from orch_runtime.oci.cli import console  # noqa: PLC0415 -- start-up time
    from orch_runtime.oci.config.process import read_process_spec, unknown_key_warnings  # noqa: PLC0415
    from orch_runtime.oci.exec import ExecRequest, execute_in  # noqa: PLC0415
    from orch_runtime.oci.launch import write_pid_file  # noqa: PLC0415
    from orch_runtime.oci.program import drop_missing_capabilities  # noqa: PLC0415

    descriptors = preserved(arguments)
    store, record = load(arguments)
    status = container_status(store, record)
    if status == "stopped":
        raise WrongState(f"cannot exec in a stopped container: {record.id}")
    if status == "paused" and not arguments.ignore_paused:
        raise WrongState(f"cannot exec in a paused container: {record.id}; resume it, or use --ignore-paused")
    config = store.config(record.id)
    unknown: list[str] = []
    process = read_process_spec(_exec_process(arguments, config), unknown=unknown)
    warn(log, unknown_key_warnings(unknown))
    linux = config.get("linux") or {}
    new_kinds = {entry.get("type") for entry in linux.get("namespaces") or () if not entry.get("path")}
    if "user" not in new_kinds:
        warn(log, drop_missing_capabilities(process))
    seccomp = None
    seccomp_config = linux.get("seccomp") or {}
    if seccomp_config:
        from orch_runtime.oci.filter_cache import cached_filter  # noqa: PLC0415 -- not every container has a filter

        seccomp = cached_filter(seccomp_config, store.root)
    ours = None
    console_fd = -1
    if process.terminal and arguments.console_socket:
        console_fd = console.connect_console(arguments.console_socket)
    elif process.terminal and not arguments.detach:
        ours, console_fd = console.console_socketpair()
    elif process.terminal:
        raise InvalidConfig("--tty", "with --detach needs --console-socket")
    request = ExecRequest(
        process, console_fd, descriptors, seccomp, seccomp_config, "mount" in new_kinds, arguments.cgroup.strip("/")
    )
    pid = execute_in(record, request)
    write_pid_file(arguments.pid_file, pid)
    if arguments.detach:
        return 0
    if ours is not None:
        from orch_runtime.oci.cli.relay import relay_terminal  # noqa: PLC0415 -- terminals only

        relay_terminal(console.receive_terminal(ours))
    return console.wait_forwarding(pid)


def _freeze(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    store, record = load(arguments)
    pausing = arguments.command == "pause"
    status = container_status(store, record)
    allowed = ("running", "created") if pausing else ("paused",)
    if status not in allowed:
        raise WrongState(f"cannot {arguments.command} container {record.id}: it is {status}")
    ContainerCgroup(record.cgroup).freeze(frozen=pausing)
    return 0


def _update(arguments: Arguments, log: CommandLog) -> int:
    store, record = load(arguments)
    if store.status(record) == "stopped":
        raise WrongState(f"cannot update container {record.id}: it is stopped")
    if arguments.resources == "-":
        try:
            resources = read_json(sys.stdin.read(1 << 20))
        except ValueError as error:
            raise InvalidConfig("--resources", f"is not valid JSON: {error}") from error
    elif arguments.resources:
        from orch_runtime.oci.launch import read_config  # noqa: PLC0415 -- rarely needed

        resources, _ = read_config(arguments.resources)
    else:
        resources = {}
    flags = (
        ("memory", "limit", arguments.memory),
        ("memory", "swap", arguments.memory_swap),
        ("memory", "reservation", arguments.memory_reservation),
        ("cpu", "shares", arguments.cpu_share),
        ("cpu", "quota", arguments.cpu_quota),
        ("cpu", "period", arguments.cpu_period),
        ("cpu", "burst", arguments.cpu_burst),
        ("cpu", "realtimePeriod", arguments.cpu_rt_period),
        ("cpu", "realtimeRuntime", arguments.cpu_rt_runtime),
        ("cpu", "idle", arguments.cpu_idle),
        ("cpu", "cpus", arguments.cpuset_cpus),
        ("cpu", "mems", arguments.cpuset_mems),
        ("pids", "limit", arguments.pids_limit),
        ("blockIO", "weight", arguments.blkio_weight),
    )
    for group, key, value in flags:
        if value is not None:
            resources.setdefault(group, {})[key] = value
    if not isinstance(resources, dict):
        raise InvalidConfig("--resources", "must be a JSON object")
    warn(log, update(record, resources))
    return 0


HANDLERS = {"exec": _exec, "pause": _freeze, "resume": _freeze, "update": _update}
