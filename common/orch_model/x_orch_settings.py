"""The table of the service settings that orch adds to Docker's, such as ``routes`` and ``autoscale``.

Users give a setting as a key below ``x-orch``, or as a flag of ``orch service create`` and ``update``. Docker's clients
drop ``x-orch``, so the service label ``orch.KEY`` is equivalent to the key. The key, the flag and the label are all
derived from the setting's row, and so are deploy plans and the reference. CONTRIBUTING.md shows how to add a setting.

Clients and the gateway turn all three forms into the same field before they send a spec. The managers check only that
field, so no form can bypass admission.
"""

import re
from collections.abc import Callable, Iterator
from functools import reduce
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from orch_model.access.task_access import API_ROLES, OLD_TEAM_LABEL, ROLE_LABEL, TEAM_LABEL
from orch_model.ingress.one_line import hosts_with_other_access_rules, old_key_in_line, set_routes
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.old_keys import NEW_NAMES
from orch_model.services.port_checks import set_port_check
from orch_model.volumes.policies import misspelt_labels
from orch_model.x_orch_syntax import (
    COUNT,
    DURATION,
    DURATION_OR_ZERO,
    SHARE,
    Choice,
    Group,
    Part,
    Switch,
    Syntax,
    Text,
    split_words,
)
from orch_proto.specs_pb2 import AutoscaleConfig, CanaryConfig, ScheduleConfig, ServiceSpec
from orch_proto.types_pb2 import OVERLAP_QUEUE, OVERLAP_REPLACE, OVERLAP_SKIP, SecretVariable
from orch_support.text import did_you_mean
from orch_support.units import format_duration_ms, parse_duration_ms

_LABEL_PREFIX: Final = "orch."


class OwnParser(NamedTuple):
    """Marks a setting that needs custom parsing instead of a `Syntax`, because it refers to ports or secrets.

    The Compose loader and the command line have their own code for its key and its flags. This class supplies the
    parser for its label.
    """

    metavar: str
    #: Takes the field's current value and the text of a label, and edits the value in place. Raises ValueError if the
    #: text is not valid.
    replace: Callable[[Any, str], None]


class Setting(NamedTuple):
    """The definition of one ``x-orch`` service setting: its key, protobuf field, syntax, help text and flags."""

    #: The key below ``x-orch``.
    name: str
    #: The dotted path of its field in `ServiceSpec`.
    field: str
    syntax: Syntax | OwnParser
    help: str
    #: Its flags, if they are not named after the key.
    other_flags: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The service label, ``orch.KEY``, that is equivalent to this setting's ``x-orch`` key."""
        return _LABEL_PREFIX + self.name

    @property
    def flags(self) -> tuple[str, ...]:
        """The flags of ``orch service create`` for this setting, by default ``--KEY`` with hyphens."""
        return self.other_flags or (f"--{self.name.replace('_', '-')}",)

    def locate(self, spec: ServiceSpec) -> tuple[Any, str]:
        """Returns (message, field name) for this setting's field within a service's spec."""
        *parents, name = self.field.split(".")
        return reduce(getattr, parents, spec), name

    def value(self, spec: ServiceSpec) -> Any:
        """Returns the value of this setting's field in a service's spec."""
        parent, name = self.locate(spec)
        return getattr(parent, name)

    def missing_mode(self, spec: ServiceSpec) -> str:
        """Returns the service mode that this setting requires if the service has a different mode, or else "".

        For example, ``max_concurrent`` requires "replicated-job". Setting its field would otherwise switch the
        service's mode.
        """
        path = self.field.split(".")
        if path[0] == "mode" and path[1] != spec.mode.WhichOneof("mode"):
            return path[1].replace("_", "-")
        return ""

    def store(self, spec: ServiceSpec, value: object) -> None:
        """Writes a parsed value into this setting's field of a service's spec. None clears the field."""
        parent, name = self.locate(spec)
        # Any write creates the enclosing messages, so even a write that changes nothing would make the spec differ.
        if parent.DESCRIPTOR.fields_by_name[name].has_presence:
            stays_unset = value is None and not parent.HasField(name)
        else:
            stays_unset = not value and not getattr(parent, name)
        if stays_unset:
            return
        if value is None:
            parent.ClearField(name)
        elif isinstance(value, Message):
            getattr(parent, name).CopyFrom(value)
        else:
            setattr(parent, name, value)

    def set_from_text(self, spec: ServiceSpec, text: str) -> None:
        """Parses the text of a label or flag, and applies it to this setting in a spec. Empty text removes the setting.

        Raises:
            ValueError: the text is not valid, or the service has the wrong mode.
        """
        if isinstance(self.syntax, OwnParser):
            self.syntax.replace(self.value(spec), text)
        elif not text:
            self.store(spec, None)
        elif mode := self.missing_mode(spec):
            raise ValueError(f"it needs the mode {mode}")
        else:
            self.store(spec, self.syntax.parse(text))


def _parse_replicas(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text):
        raise ValueError("expected a number of replicas")
    return int(text)


def _parse_rate(text: str) -> float:
    if not re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,3})?", text):
        raise ValueError("expected a number of requests per second, such as 50")
    return float(text)


def _set_secret_variables(variables: Any, text: str) -> None:
    secrets = {}
    for word in split_words(text):
        variable, _, secret = word.partition("=")
        if not variable or not secret:
            raise ValueError("expected VARIABLE=SECRET, with the secret's full name")
        secrets[variable] = secret
    del variables[:]
    variables.extend(SecretVariable(variable=name, secret_name=secrets[name]) for name in sorted(secrets))


_REPLICAS: Final = Text("NUMBER", _parse_replicas, int)
_RATE: Final = Text("NUMBER", _parse_rate, lambda rate: int(rate) if rate.is_integer() else rate)
_AUTOSCALE: Final = Group(
    "min=1,max=5,cpu=70%",
    AutoscaleConfig(min_replicas=1),
    Part("min", "min_replicas", _REPLICAS, "the lowest number of replicas; default: 1"),
    Part("max", "max_replicas", _REPLICAS, "the highest number of replicas, which is what quotas count; required"),
    Part(
        "cpu",
        "cpu_share",
        SHARE,
        "the target CPU usage of a replica, as a share of its reservation, or else of its limit, or else of one core",
    ),
    Part(
        "requests",
        "requests_per_second",
        _RATE,
        "the target number of requests per second for each replica, over all routes of the service",
    ),
    Part(
        "tolerance",
        "tolerance",
        SHARE,
        "how far the usage may differ from the target before orch scales the service; default: 10%",
    ),
    Part(
        "scale_down_delay",
        "scale_down_delay_ms",
        Text("DURATION", parse_duration_ms, format_duration_ms),  # unlike DURATION, it may be empty in a file
        "how long the load must stay low before orch removes replicas; default: 5m",
    ),
    main="max",
)
_CANARY: Final = Group(
    "REPLICAS[,traffic=10%][,promote_after=10m]",
    CanaryConfig(replicas=1),
    Part("replicas", "replicas", COUNT, "how many tasks get the new revision first; default: 1"),
    Part(
        "traffic",
        "traffic",
        SHARE,
        "the share of the routes' requests that goes to the canaries; default: an equal share for every task",
    ),
    Part(
        "promote_after",
        "promote_after_ms",
        DURATION,
        "how long the canaries must run well before orch promotes them; default: manual promotion",
    ),
    main="replicas",
)
_SCHEDULE: Final = Group(
    "CRON[,time_zone=UTC][,overlap=skip][,timeout=1h]",
    ScheduleConfig(),
    Part(
        "cron",
        "cron",
        Text("CRON"),
        "the minute, hour, day, month and weekday of each run, or a shorthand such as `@daily`; required",
    ),
    Part("time_zone", "time_zone", Text("ZONE"), "the time zone of the schedule, such as Europe/Berlin; default: UTC"),
    Part(
        "overlap",
        "overlap",
        Choice(skip=OVERLAP_SKIP, queue=OVERLAP_QUEUE, replace=OVERLAP_REPLACE),
        "what happens when a run is due and the previous run has not ended; default: skip",
    ),
    Part("timeout", "timeout_ms", DURATION, "how long a run may take before orch stops it; default: no limit"),
    main="cron",
    main_is_phrase=True,
)

_ROWS: Final = (
    Setting(
        "routes",
        "endpoint.routes",
        OwnParser("HOST[/PATH][,port=PORT,...]", set_routes),
        "serves the service over HTTPS at each `host` or `host/path`",
        other_flags=("--route",),
    ),
    Setting(
        "idle_after",
        "idle_after_ms",
        DURATION_OR_ZERO,
        "scales the service to zero after this long without a request to one of its routes",
    ),
    Setting(
        "autoscale", "autoscale", _AUTOSCALE, "adjusts the number of replicas to the CPU usage or the request rate"
    ),
    Setting("canary", "canary", _CANARY, "holds each update after its first tasks, the canaries, until it is promoted"),
    Setting(
        "healthcheck",
        "task.container.healthcheck",
        OwnParser("http=[PORT]/PATH|tcp=PORT", set_port_check),
        "lets the node check the task over HTTP or TCP, in place of the command in `healthcheck.test`",
        other_flags=("--health-http", "--health-tcp"),
    ),
    Setting(
        "secret_environment",
        "task.container.secret_env",
        OwnParser("VARIABLE=SECRET,...", _set_secret_variables),
        "sets environment variables to the contents of secrets",
        other_flags=("--secret",),
    ),
    Setting(
        "volume",
        "task.placement.ignore_volume_location",
        Choice(pinned=False, any=True),
        "whether tasks stay on the node that has their volumes (`pinned`), or may start on any node without their "
        "data (`any`); default: pinned",
        other_flags=("--volume-placement",),  # in `orch run`, --volume is a mount
    ),
    Setting("schedule", "schedule", _SCHEDULE, "runs a job on a cron schedule"),
    Setting(
        "max_concurrent",
        "mode.replicated_job.max_concurrent",
        COUNT,
        "how many tasks of a replicated job run at a time; default: all",
    ),
    Setting(
        "userns",
        "task.container.namespaces.user",
        Switch(on="private", off="host"),  # a plan shows these words, under the key userns_mode
        "runs the tasks in a user namespace, so that their root user is unprivileged on the node; default: the "
        "setting of the team or the node",
    ),
    Setting(
        "docker_api",
        "task.container.docker_api",
        Choice(**{role: role for role in API_ROLES}),
        "the role that the tasks have when they use a mounted `/var/run/docker.sock`; default: read",
    ),
    Setting(
        "docker_api_team",
        "task.container.docker_api_team",
        Text("TEAM"),
        "makes the Docker socket of a service in an administrator's stack act as this team",
    ),
    Setting(
        "listen_timeout",
        "listen_timeout_ms",
        DURATION_OR_ZERO,
        "how long orch waits for a task without a health check to listen on its ports, or 0 not to wait; default: 60s",
    ),
    Setting(
        "stop_delay",
        "task.container.stop_delay_ms",
        DURATION,
        "how long a task keeps running between leaving the load balancer and getting its stop signal; default: a "
        "short wait for open connections",
    ),
    Setting(
        "proxy_protocol",
        "endpoint.proxy_protocol",
        Choice(v1=1, v2=2),
        "passes the client's address to the tasks behind a published TCP port, using the PROXY protocol",
    ),
    Setting(
        "disconnect_grace",
        "task.disconnect_grace_ms",
        DURATION,
        "how long orch waits for a node that is down before it replaces the service's tasks there; default: 0s",
    ),
)
#: The settings by name.
SETTINGS: Final = {row.name: row for row in _ROWS}


class OldLabel(NamedTuple):
    """A label that has an old name, or an old key in its value."""

    name: str
    #: The reason for refusing the label. It gives the new name, and never the label's value.
    problem: str
    is_on_container: bool = False


def old_labels(spec: ServiceSpec) -> Iterator[OldLabel]:
    """Yields the labels of a service and its container that must be refused, because they use an old name.

    Clients check this before they apply the labels, and managers check it again, because old clients accept the names.
    """
    labels = spec.annotations.labels
    renamed = f"it has been renamed: write {TEAM_LABEL}"
    if OLD_TEAM_LABEL in labels:
        yield OldLabel(OLD_TEAM_LABEL, renamed)
    if OLD_TEAM_LABEL in spec.task.container.labels:
        yield OldLabel(OLD_TEAM_LABEL, renamed, is_on_container=True)
    for label, keys in ((SETTINGS["routes"].label, ROUTE_OPTIONS), (SETTINGS["autoscale"].label, _AUTOSCALE.parts)):
        if problem := old_key_in_line(labels.get(label, ""), keys):
            yield OldLabel(label, problem)


def ignored_labels(spec: ServiceSpec) -> Iterator[str]:
    """Yields a warning for each label of a service that looks like an orch setting but has no effect.

    Such a label is on the container instead of the service, is misspelt, or no longer matches the service's routes.
    """
    on_service = set(spec.annotations.labels)
    # The labels for the Docker socket's role and team also work on a container.
    on_container = set(spec.task.container.labels) - {ROLE_LABEL, TEAM_LABEL}
    routes_label = SETTINGS["routes"].label
    for host in hosts_with_other_access_rules(spec.endpoint.routes, spec.annotations.labels.get(routes_label, "")):
        advice = "set the route again, or correct the label"
        yield f"{host} has access rules that differ from those in the label {routes_label}: {advice}"
    for label in sorted((on_service | on_container) - {OLD_TEAM_LABEL}):
        option = re.fullmatch(r"orch\.(?:routes?\.)?(\w+)", label)
        key = NEW_NAMES.get(option[1], option[1]) if option else ""
        if key in ROUTE_OPTIONS:
            yield f"{label} has no effect: write the service label {routes_label}=HOST,{key}=VALUE"
            continue
        for meant in _similar_settings(label):
            if label not in on_service:
                yield f"{label} has no effect on a container: make {meant.label} a service label (deploy.labels)"
            elif label != meant.label:
                yield f"{label} has no effect: write {meant.label}"
    yield from misspelt_labels(label for mount in spec.task.container.mounts for label in mount.volume.labels)


def _similar_settings(label: str) -> list[Setting]:
    if not label.startswith(_LABEL_PREFIX):
        return []
    name = label.removeprefix(_LABEL_PREFIX).replace("-", "_")
    name = NEW_NAMES.get(name, name)
    if name in SETTINGS:
        return [SETTINGS[name]]
    return [row for row in _ROWS if did_you_mean(name, [row.name])]
