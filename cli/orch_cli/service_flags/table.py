"""The table of Docker's flags for ``service create|update``, with the field of the spec that each sets."""

from argparse import SUPPRESS
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from pathlib import PurePosixPath
from typing import Any, Final, NamedTuple

from orch_cli.service_flags import values
from orch_compose.syntax.short_forms import split_command
from orch_support.units import parse_nano_cpus, parse_size_bytes

#: The headings in the help that are shared with the flags in `orch_cli.service_flags.extensions`.
SERVICE_SECTION: Final = "service"
NETWORK_SECTION: Final = "ports, routes and networks"
HEALTH_SECTION: Final = "health check"
RESOURCES_SECTION: Final = "resources"


class FlagType(NamedTuple):
    """The type of a service flag's value: how it is parsed, and how repeated values are added and removed."""

    #: The placeholder for the value in the help, or empty for a Boolean flag.
    metavar: str
    parse: Callable[[Any], Any] = str
    #: `list` or `dict` if the flag can be repeated. For a list, `parse` returns one item or a list of them.
    collection: type | None = None
    #: Returns the key that identifies a list item. A new item replaces an existing item with the same key.
    identity: Callable[[Any], object] = lambda item: item
    #: Returns whether a value of ``--NAME-rm`` selects an item. If this is None, the value must be the item's identity
    #: or describe the whole item.
    selects: Callable[[str, Any], bool] | None = None
    removal_metavar: str = "NAME"


class ServiceFlag(NamedTuple):
    """A flag of ``orch service create|update``, and the `path` of the field that it sets in the spec.

    In ``update``, a repeatable flag becomes ``--NAME-add`` and ``--NAME-rm``, unless `commands` is set.
    """

    names: str
    path: str
    type: FlagType
    help: str
    #: The commands that have the flag under exactly these names. If it is empty, both commands have the flag.
    commands: tuple[str, ...] = ()
    #: The heading that help lists the flag under.
    section: str = ""

    @property
    def long_name(self) -> str:
        """The flag's long form, such as ``--env`` for ``-e --env``."""
        return self.names.split()[-1]


def in_section(heading: str, *flags: ServiceFlag) -> list[ServiceFlag]:
    """Returns copies of the flags that are listed under `heading` in the help."""
    return [flag._replace(section=heading) for flag in flags]


def _files(kind: str) -> FlagType:
    return FlagType(
        "NAME|source=NAME,target=PATH",
        partial(values.file_reference, kind),
        list,
        identity=lambda item: (item[f"{kind}Name"], item["File"]["Name"]),
        selects=partial(_selects_file, kind),
        removal_metavar="NAME|ID",
    )


def _selects_file(kind: str, text: str, item: Any) -> bool:
    named = values.file_reference(kind, text)
    source = named[f"{kind}Name"]
    is_same = source == item[f"{kind}Name"] or values.is_id_of(source, item.get(f"{kind}ID", ""))
    return is_same and ("target=" not in text.lower() or named["File"]["Name"] == item["File"]["Name"])


def _selects_mount(text: str, item: Any) -> bool:
    named = {"Target": text} if text.startswith("/") or "=" not in text else values.mount(text)
    is_same_source = named.get("Source") in (None, item.get("Source"))
    return is_same_source and PurePosixPath(named["Target"]) == PurePosixPath(item["Target"])


def _selects_port(text: str, item: Any) -> bool:
    """Returns whether a value of ``--publish-rm`` selects a published port.

    Only the parts that the value specifies are compared, except that the protocol defaults to TCP. So ``80`` selects
    every published port whose target is 80/tcp.
    """
    for named in values.ports(text):
        published_matches = named.get("PublishedPort", 0) in (0, item.get("PublishedPort", 0))
        mode_matches = "mode=" not in text.lower() or named["PublishMode"] == item["PublishMode"]
        if _target_port(named) == _target_port(item) and published_matches and mode_matches:
            return True
    return False


def _selects_host(text: str, line: str) -> bool:
    """Returns whether a value of ``--host-rm`` selects a line of /etc/hosts.

    A bare name selects all lines for that name, whatever their address.
    """
    if ":" in text or "=" in text:
        return values.host(text) == line
    return text == line.split()[1]


def _unspaced(text: str) -> str:
    return text.replace(" ", "")


_target_port: Final = itemgetter("TargetPort", "Protocol")

_SWITCH: Final = FlagType("", bool)
_TEXT: Final = FlagType("TEXT")
_NUMBER: Final = FlagType("NUMBER", values.integer)
_TIME: Final = FlagType("DURATION", values.duration_ns)
_SIZE: Final = FlagType("SIZE", parse_size_bytes)
_SWAP: Final = FlagType("SIZE", lambda text: -1 if text == "-1" else parse_size_bytes(text))
_CPUS: Final = FlagType("CPUS", parse_nano_cpus)
_WORDS: Final = FlagType("COMMAND", split_command)
_SHELL: Final = FlagType("COMMAND", lambda text: ["CMD-SHELL", text] if text else [])
_CREDENTIALS: Final = FlagType("SPEC", lambda text: {"File": text})
_MAP: Final = FlagType("NAME=VALUE", values.pair, dict)
_LIST: Final = FlagType("VALUE", str, list, removal_metavar="VALUE")
_CAPABILITIES: Final = FlagType("CAPABILITY", values.capability, list)
_ENV: Final = FlagType("NAME=VALUE", values.variable, list, lambda item: item.partition("=")[0])
_ENV_FILE: Final = _ENV._replace(metavar="FILE", parse=values.env_file)
_MOUNTS: Final = FlagType(
    "type=TYPE,src=SOURCE,dst=PATH",
    values.mount,
    list,
    identity=itemgetter("Target"),
    selects=_selects_mount,
    removal_metavar="PATH",
)
_NETWORKS: Final = FlagType(
    "NAME|name=NAME,alias=ALIAS", values.network, list, identity=itemgetter("Target"), removal_metavar="NAME|ID"
)
_ULIMITS: Final = FlagType("NAME=SOFT:HARD", values.ulimit, list, itemgetter("Name"))
_GENERIC: Final = FlagType("KIND=COUNT", values.generic_resource, list, lambda item: next(iter(item.values()))["Kind"])
_RULES: Final = FlagType(
    "RULE",
    str,
    list,
    identity=_unspaced,
    selects=lambda text, item: _unspaced(text) == _unspaced(item),
    removal_metavar="RULE",
)
_HOSTS: Final = FlagType("NAME:ADDRESS", values.host, list, selects=_selects_host)
_SPREAD: Final = FlagType(
    "spread=LABEL",
    values.preference,
    list,
    selects=lambda text, item: values.preference(text) == item,
    removal_metavar="spread=LABEL",
)
_PORTS: Final = FlagType(
    "PUBLISHED:TARGET|published=PORT,target=PORT,mode=MODE",
    values.ports,
    list,
    identity=lambda item: (_target_port(item), item.get("PublishedPort", 0)),
    selects=_selects_port,
    removal_metavar="[PUBLISHED:]TARGET",
)

CONTAINER: Final = "TaskTemplate.ContainerSpec"
_HEALTH: Final = f"{CONTAINER}.Healthcheck"
_RESOURCES: Final = "TaskTemplate.Resources"
_RESTART: Final = "TaskTemplate.RestartPolicy"
_PLACEMENT: Final = "TaskTemplate.Placement"
_BOTH: Final = ("create", "update")


def _rollout_flags(name: str, actions: str) -> tuple[ServiceFlag, ...]:
    path = f"{name.title()}Config"
    return (
        ServiceFlag(f"--{name}-delay", f"{path}.Delay", _TIME, "pause between batches of tasks"),
        ServiceFlag(
            f"--{name}-failure-action", f"{path}.FailureAction", _TEXT, f"what to do when a new task fails: {actions}"
        ),
        ServiceFlag(
            f"--{name}-max-failure-ratio",
            f"{path}.MaxFailureRatio",
            FlagType("RATIO", float),
            "fraction of tasks that may fail",
        ),
        ServiceFlag(
            f"--{name}-monitor", f"{path}.Monitor", _TIME, "how long a new task must stay up to count as successful"
        ),
        ServiceFlag(
            f"--{name}-order",
            f"{path}.Order",
            _TEXT,
            "stop-first, or start-first to start each new task before the old one stops",
        ),
        ServiceFlag(
            f"--{name}-parallelism", f"{path}.Parallelism", _NUMBER, "number of tasks to replace at a time (0: all)"
        ),
    )


#: All of Docker's service flags, in the order in which they are applied. ``Mode.Replicas`` is a placeholder, which
#: `editing` moves to the right field for the service's mode.
FLAGS: Final = (
    *in_section(
        SERVICE_SECTION,
        ServiceFlag("--name", "Name", _TEXT, "service name (default: a random one)", ("create",)),
        ServiceFlag("--image", f"{CONTAINER}.Image", _TEXT, "image to run", ("update",)),
        ServiceFlag("--args", f"{CONTAINER}.Args", _WORDS, "command and arguments", ("update",)),
        ServiceFlag("--entrypoint", f"{CONTAINER}.Command", _WORDS, "replace the image's entrypoint"),
        ServiceFlag("--replicas", "Mode.Replicas", _NUMBER, "number of tasks, or total completions for a job"),
        ServiceFlag("-l --label", "Labels", _MAP, "a service label"),
        ServiceFlag("--container-label", f"{CONTAINER}.Labels", _MAP, "a container label"),
    ),
    *in_section(
        "environment, secrets and mounts",
        ServiceFlag("--env-file", f"{CONTAINER}.Env", _ENV_FILE, "a file of environment variables", ("create",)),
        ServiceFlag("-e --env", f"{CONTAINER}.Env", _ENV, "an environment variable"),
        ServiceFlag(
            "--secret",
            f"{CONTAINER}.Secrets",
            _files("Secret"),
            "a secret; NAME,type=env,target=VARIABLE passes it as an environment variable",
        ),
        ServiceFlag("--config", f"{CONTAINER}.Configs", _files("Config"), "a config file"),
        ServiceFlag("--mount", f"{CONTAINER}.Mounts", _MOUNTS, "a volume, bind mount or tmpfs"),
    ),
    *in_section(
        NETWORK_SECTION,
        ServiceFlag("-p --publish", "EndpointSpec.Ports", _PORTS, "a published port"),
        ServiceFlag(
            "--endpoint-mode",
            "EndpointSpec.Mode",
            _TEXT,
            "vip (one virtual IP for the service) or dnsrr (DNS round robin)",
        ),
        ServiceFlag("--network", "TaskTemplate.Networks", _NETWORKS, "a network attachment"),
        ServiceFlag("--hostname", f"{CONTAINER}.Hostname", _TEXT, "host name of the containers"),
        ServiceFlag("--domainname", f"{CONTAINER}.Domainname", _TEXT, "domain that follows the host name"),
        ServiceFlag("--host", f"{CONTAINER}.Hosts", _HOSTS, "an entry in /etc/hosts"),
        ServiceFlag("--dns", f"{CONTAINER}.DNSConfig.Nameservers", _LIST, "a DNS server"),
        ServiceFlag("--dns-option", f"{CONTAINER}.DNSConfig.Options", _LIST, "a resolver option"),
        ServiceFlag("--dns-search", f"{CONTAINER}.DNSConfig.Search", _LIST, "a DNS search domain"),
    ),
    *in_section(
        "container",
        ServiceFlag("-u --user", f"{CONTAINER}.User", _TEXT, "run as USER or USER:GROUP"),
        ServiceFlag("--group", f"{CONTAINER}.Groups", _LIST, "a supplementary group"),
        ServiceFlag("-w --workdir", f"{CONTAINER}.Dir", _TEXT, "working directory"),
        ServiceFlag("-t --tty", f"{CONTAINER}.TTY", _SWITCH, "allocate a pseudo-terminal"),
        ServiceFlag("--init", f"{CONTAINER}.Init", _SWITCH, "run an init process that forwards signals"),
        ServiceFlag("--read-only", f"{CONTAINER}.ReadOnly", _SWITCH, "make the root file system read-only"),
        ServiceFlag("--cap-add", f"{CONTAINER}.CapabilityAdd", _CAPABILITIES, "a capability to grant", _BOTH),
        ServiceFlag("--cap-drop", f"{CONTAINER}.CapabilityDrop", _CAPABILITIES, "a capability to drop", _BOTH),
        ServiceFlag("--sysctl", f"{CONTAINER}.Sysctls", _MAP, "a kernel parameter"),
        ServiceFlag("--isolation", f"{CONTAINER}.Isolation", _TEXT, SUPPRESS),
        ServiceFlag("--credential-spec", f"{CONTAINER}.Privileges.CredentialSpec", _CREDENTIALS, SUPPRESS),
        ServiceFlag("--stop-signal", f"{CONTAINER}.StopSignal", _TEXT, "signal that stops a task"),
        ServiceFlag(
            "--stop-grace-period", f"{CONTAINER}.StopGracePeriod", _TIME, "time between the stop signal and SIGKILL"
        ),
    ),
    *in_section(
        HEALTH_SECTION,
        ServiceFlag("--health-cmd", f"{_HEALTH}.Test", _SHELL, "shell command that checks a task's health"),
        ServiceFlag("--health-interval", f"{_HEALTH}.Interval", _TIME, "time between checks"),
        ServiceFlag("--health-timeout", f"{_HEALTH}.Timeout", _TIME, "timeout for each check"),
        ServiceFlag("--health-retries", f"{_HEALTH}.Retries", _NUMBER, "failures in a row that make a task unhealthy"),
        ServiceFlag(
            "--health-start-period", f"{_HEALTH}.StartPeriod", _TIME, "start period during which failures do not count"
        ),
        ServiceFlag(
            "--health-start-interval", f"{_HEALTH}.StartInterval", _TIME, "time between checks during the start period"
        ),
    ),
    *in_section(
        RESOURCES_SECTION,
        ServiceFlag("--limit-cpu", f"{_RESOURCES}.Limits.NanoCPUs", _CPUS, "CPU limit, such as 0.5"),
        ServiceFlag("--limit-memory", f"{_RESOURCES}.Limits.MemoryBytes", _SIZE, "memory limit, such as 256m"),
        ServiceFlag("--limit-pids", f"{_RESOURCES}.Limits.Pids", _NUMBER, "process limit"),
        ServiceFlag(
            "--memory-swap", f"{_RESOURCES}.SwapBytes", _SWAP, "swap on top of the memory limit (-1: unlimited)"
        ),
        ServiceFlag("--memory-swappiness", f"{_RESOURCES}.MemorySwappiness", _NUMBER, SUPPRESS),
        ServiceFlag("--reserve-cpu", f"{_RESOURCES}.Reservations.NanoCPUs", _CPUS, "CPUs to reserve"),
        ServiceFlag("--reserve-memory", f"{_RESOURCES}.Reservations.MemoryBytes", _SIZE, "memory to reserve"),
        ServiceFlag(
            "--generic-resource",
            f"{_RESOURCES}.Reservations.GenericResources",
            _GENERIC,
            "a reservation of a generic resource",
        ),
        ServiceFlag("--ulimit", f"{CONTAINER}.Ulimits", _ULIMITS, "a process resource limit"),
        ServiceFlag("--oom-score-adj", f"{CONTAINER}.OomScoreAdj", _NUMBER, "OOM killer preference, -1000 to 1000"),
    ),
    *in_section(
        "placement",
        ServiceFlag(
            "--constraint", f"{_PLACEMENT}.Constraints", _RULES, "a placement constraint, such as node.role==worker"
        ),
        ServiceFlag("--placement-pref", f"{_PLACEMENT}.Preferences", _SPREAD, "a placement preference"),
        ServiceFlag(
            "--replicas-max-per-node",
            f"{_PLACEMENT}.MaxReplicas",
            _NUMBER,
            "maximum number of tasks on one node (0: unlimited)",
        ),
    ),
    *in_section(
        "restart policy",
        ServiceFlag(
            "--restart-condition", f"{_RESTART}.Condition", _TEXT, "when to restart a task: any, on-failure or none"
        ),
        ServiceFlag("--restart-delay", f"{_RESTART}.Delay", _TIME, "pause before a restart"),
        ServiceFlag(
            "--restart-max-attempts", f"{_RESTART}.MaxAttempts", _NUMBER, "maximum number of restarts (0: unlimited)"
        ),
        ServiceFlag("--restart-window", f"{_RESTART}.Window", _TIME, "period in which restarts are counted"),
    ),
    *in_section(
        "logging",
        ServiceFlag(
            "--log-driver",
            "TaskTemplate.LogDriver",
            FlagType("NAME", lambda name: {"Name": name}),
            "logging driver: json-file, local, journald or none",
        ),
        ServiceFlag(
            "--log-opt",
            "TaskTemplate.LogDriver.Options",
            _MAP,
            "an option of the logging driver: max-size, max-file or tag",
            _BOTH,
        ),
    ),
    *in_section(
        "rolling updates",
        *_rollout_flags("update", "pause, continue or rollback"),
    ),
    *in_section(
        "rollbacks",
        *_rollout_flags("rollback", "pause or continue"),
    ),
)
