"""Informational commands: list, ps, events, features and spec."""

from __future__ import annotations

import os

from orch_runtime.errors import InvalidConfig, WrongState
from orch_runtime.oci import SPEC_VERSION
from orch_runtime.oci.cgroup import ContainerCgroup
from orch_runtime.oci.cli.lifecycle import container_status, load, open_store
from orch_runtime.oci.state import oci_state
from orch_runtime.values import write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from orch_runtime.oci.cli import CommandLog
    from orch_runtime.oci.cli.options import Arguments


def _list(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    store = open_store(arguments)
    states = [oci_state(record, container_status(store, record)) for record in store.all()]
    if arguments.quiet:
        print("".join(f"{state['id']}\n" for state in states), end="")
    elif arguments.format == "json":
        print(write_json(states))
    else:
        print(f"{'ID':<28} {'PID':<10} {'STATUS':<10} {'BUNDLE':<30} {'CREATED':<32} OWNER")
        for state in states:
            print(
                f"{state['id']:<28} {state['pid']:<10} {state['status']:<10} {state['bundle']:<30} "
                f"{state['created']:<32} {state['owner']}"
            )
    return 0


def _ps(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    _, record = load(arguments)
    pids = sorted(ContainerCgroup(record.cgroup).processes())
    if arguments.format == "json":
        print(write_json(pids))
        return 0
    import subprocess  # noqa: PLC0415 -- start-up time

    done = subprocess.run(["ps", *(arguments.args or ["-ef"])], capture_output=True, text=True, timeout=30, check=False)
    lines = done.stdout.splitlines()
    if done.returncode or not lines or "PID" not in lines[0].split():
        raise InvalidConfig("ps", f"cannot use its output: {done.stderr.strip() or 'no PID column'}")
    column = lines[0].split().index("PID")
    print(lines[0])
    for line in lines[1:]:
        fields = line.split()
        if len(fields) > column and fields[column].isdigit() and int(fields[column]) in pids:
            print(line)
    return 0


def _interval_s(text: str) -> float:
    for unit, factor in (("ms", 0.001), ("s", 1.0), ("m", 60.0)):
        number = text.removesuffix(unit)
        if number != text and number.replace(".", "", 1).isdigit() and float(number) > 0:
            return float(number) * factor
    raise InvalidConfig("--interval", f"{text!r} must be a positive duration such as 5s or 500ms")


def _events(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    import select  # noqa: PLC0415 -- start-up time

    from orch_runtime.oci.cli.stats import stats_document  # noqa: PLC0415

    interval_s = _interval_s(arguments.interval)
    store, record = load(arguments)
    if store.status(record) == "stopped":
        raise WrongState(f"container {record.id} is not running")
    cgroup = ContainerCgroup(record.cgroup, record.pid)
    print(write_json(stats_document(record.id, record.pid, cgroup)), flush=True)
    if arguments.stats:
        return 0
    killed, watched = cgroup.oom_kills(), cgroup.watch_oom()
    while True:
        # On v2 there is no descriptor to watch, so the OOM counter is polled with the statistics.
        if select.select([watched] if watched >= 0 else [], [], [], interval_s)[0]:
            os.eventfd_read(watched)
        before, killed = killed, cgroup.oom_kills()
        if killed > before:
            print(write_json({"type": "oom", "id": record.id}), flush=True)
        if store.status(record) == "stopped":
            return 0
        print(write_json(stats_document(record.id, record.pid, cgroup)), flush=True)


def _features(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    from orch_runtime.capabilities import NUMBERS, last_capability  # noqa: PLC0415 -- start-up time
    from orch_runtime.config import seccomp  # noqa: PLC0415
    from orch_runtime.oci.config import mount_options, spec  # noqa: PLC0415
    from orch_runtime.oci.config.scheduling import MEMORY_FLAGS, MEMORY_MODES  # noqa: PLC0415

    document = {
        "ociVersionMin": "1.0.0",
        "ociVersionMax": SPEC_VERSION,
        "hooks": list(spec.HOOK_STAGES),
        "mountOptions": mount_options.known_options(),
        "linux": {
            "namespaces": list(spec.NAMESPACES),
            "capabilities": [name for name, number in NUMBERS.items() if number <= last_capability()],
            "cgroup": {"v1": True, "v2": True, "systemd": False, "systemdUser": False, "rdma": False},
            "seccomp": seccomp.features(),
            "apparmor": {"enabled": True},
            "selinux": {"enabled": True},
            "intelRdt": {"enabled": False},
            "mountExtensions": {"idmap": {"enabled": True}},
            "netDevices": {"enabled": True},
            "memoryPolicy": {"modes": list(MEMORY_MODES), "flags": list(MEMORY_FLAGS)},
        },
    }
    print(write_json(document, "  "))
    return 0


def _make_rootless(config: dict[str, Any]) -> None:
    """Adapts a config for a non-root user: a user namespace with a single ID, and no resource limits."""
    linux = config["linux"]
    linux["namespaces"].append({"type": "user"})
    linux["uidMappings"] = [{"containerID": 0, "hostID": os.geteuid(), "size": 1}]
    linux["gidMappings"] = [{"containerID": 0, "hostID": os.getegid(), "size": 1}]
    linux["sysctl"].pop("net.ipv4.ping_group_range", None)
    del linux["resources"]
    for mount in config["mounts"]:
        # No other group is mapped in the namespace.
        mount["options"] = [option for option in mount["options"] if not option.startswith("gid=")]


def _spec(arguments: Arguments, log: CommandLog) -> int:  # noqa: ARG001 -- common handler signature
    from orch_runtime.config.defaults import DEFAULT_CAPABILITIES, default_config  # noqa: PLC0415 -- start-up time

    # Omit these two capabilities, as runc's template does. They are safe for tasks only because of the supervisor and
    # the routers, and neither is involved here.
    capabilities = [name for name in DEFAULT_CAPABILITIES if name not in ("CAP_MKNOD", "CAP_NET_RAW")]
    config = default_config(args=["sh"], capabilities=capabilities)
    config["process"]["terminal"] = True
    config["root"]["readonly"] = True
    config["hostname"] = "orch"
    if arguments.rootless:
        _make_rootless(config)
    path = f"{arguments.bundle}/config.json"
    try:
        with open(path, "x", encoding="utf-8") as file:
            file.write(write_json(config, "  "))
    except FileExistsError as error:
        raise InvalidConfig(path, "exists; remove it first") from error
    return 0


HANDLERS = {"list": _list, "ps": _ps, "events": _events, "features": _features, "spec": _spec}
