"""Parses ``deploy``: mode, restart policy, updates and placement."""

from typing import Final

from orch_compose.syntax.nodes import ScalarNode
from orch_compose.syntax.view import MappingView
from orch_model.images.platforms import normal_architecture
from orch_model.services import constraints
from orch_proto import defaults
from orch_proto.specs_pb2 import ReplicatedJobMode, ReplicatedMode, ServiceMode
from orch_proto.types_pb2 import (
    FAILURE_ACTION_CONTINUE,
    FAILURE_ACTION_PAUSE,
    FAILURE_ACTION_ROLLBACK,
    RESTART_CONDITION_ANY,
    RESTART_CONDITION_NONE,
    RESTART_CONDITION_ON_FAILURE,
    UPDATE_ORDER_START_FIRST,
    UPDATE_ORDER_STOP_FIRST,
    Placement,
    PlacementPreference,
    Platform,
    RestartPolicy,
    UpdateConfig,
)
from orch_support.text import did_you_mean, is_decimal

_CONDITIONS: Final = {
    "none": RESTART_CONDITION_NONE,
    "on-failure": RESTART_CONDITION_ON_FAILURE,
    "any": RESTART_CONDITION_ANY,
}
_RESTART: Final = {"no": "none", "always": "any", "unless-stopped": "any", "on-failure": "on-failure"}
_ACTIONS: Final = {
    "pause": FAILURE_ACTION_PAUSE,
    "continue": FAILURE_ACTION_CONTINUE,
    "rollback": FAILURE_ACTION_ROLLBACK,
}
_ORDERS: Final = {"stop-first": UPDATE_ORDER_STOP_FIRST, "start-first": UPDATE_ORDER_START_FIRST}


def read_mode(service: MappingView, deploy: MappingView) -> ServiceMode:
    """Parses ``deploy.mode`` and the replica count."""
    mode = deploy.choice("mode", ("replicated", "global", "replicated-job", "global-job")) or "replicated"
    _check_job_attributes(mode, service, deploy)
    if mode == "replicated-job":
        return ServiceMode(replicated_job=ReplicatedJobMode(total_completions=_replicas(service, deploy)))
    if mode == "replicated":
        return ServiceMode(replicated=ReplicatedMode(replicas=_replicas(service, deploy)))
    for view, key in ((deploy, "replicas"), (service, "scale")):
        if view.has(key):
            view.error(key, f"{key} is for replicated services", "a global service runs one task per node", "remove it")
    result = ServiceMode()
    getattr(result, mode.replace("-", "_")).SetInParent()
    return result


def _check_job_attributes(mode: str, service: MappingView, deploy: MappingView) -> None:
    extension = service.view("x-orch")
    if mode != "replicated-job" and extension.has("max_concurrent"):
        extension.error("max_concurrent", "it applies to replicated jobs only", f"the mode is {mode}", "remove it")
    if not mode.endswith("-job"):
        return
    why = "every update of a job starts a new run, as in Swarm"
    if deploy.has("update_config"):
        deploy.error("update_config", "a job cannot have an update_config", why, "remove it")
    if deploy.has("rollback_config"):
        deploy.warn("rollback_config", "it has no effect on a job", why, "remove it")


def _replicas(service: MappingView, deploy: MappingView) -> int:
    """Returns ``deploy.replicas``, falling back to ``scale`` and then to the default."""
    replicas = deploy.integer("replicas")
    scale = service.integer("scale")
    if scale is not None and replicas is not None and scale != replicas:
        service.error("scale", f"scale {scale} and deploy.replicas {replicas} differ", "", "remove scale")
    if replicas is None:
        replicas = scale
    return defaults.REPLICAS if replicas is None else replicas


# ---- restart, update ---------------------------------------------------------------------------------


def read_restart(service: MappingView, deploy: MappingView) -> RestartPolicy | None:
    """Parses ``deploy.restart_policy``, falling back to ``restart``. Returns None for the default policy."""
    view = deploy.view("restart_policy")
    if not deploy.has("restart_policy"):
        return _legacy_restart(service)
    word = view.text("condition")
    if word in ("always", "unless-stopped"):
        view.warn("condition", f"{word} is read as any", "Swarm supports none, on-failure and any")
        word = "any"
    elif word is not None and word not in _CONDITIONS:
        view.choice("condition", tuple(_CONDITIONS))  # called only to report the error
        word = None
    policy = RestartPolicy(
        condition=_CONDITIONS[word or "any"],
        max_attempts=view.integer("max_attempts") or 0,
        window_ms=view.duration_ms("window") or 0,
    )
    delay_ms = view.duration_ms("delay")
    if delay_ms is not None:
        policy.delay_ms = delay_ms
    return policy


def _legacy_restart(service: MappingView) -> RestartPolicy | None:
    node = service.scalar("restart")
    if node is None or not node.text:
        return None
    if node.value is False:
        return RestartPolicy(condition=RESTART_CONDITION_NONE)
    word, colon, count = node.text.partition(":")
    has_valid_count = word == "on-failure" and is_decimal(count)
    is_valid = has_valid_count if colon else word in _RESTART
    if not is_valid:
        known = ("no", "always", "unless-stopped", "on-failure", "on-failure:3")
        service.error(
            "restart", f"{node.text!r} is not valid", f"known: {', '.join(known)}", did_you_mean(node.text, known)
        )
        return None
    return RestartPolicy(condition=_CONDITIONS[_RESTART[word]], max_attempts=int(count) if count else 0)


def read_update(view: MappingView, *, rollback: bool) -> UpdateConfig | None:
    """Parses a service's ``update_config``, or its ``rollback_config`` if `rollback` is true.

    Returns None if the mapping is missing or empty. Keys that the file leaves out stay unset, because the manager
    chooses their defaults.
    """
    if not view:
        return None
    action = view.choice("failure_action", tuple(_ACTIONS))
    if rollback and action == "rollback":
        view.warn("failure_action", "rollback is read as pause", "a failed rollback is not rolled back, as in Swarm")
        action = "pause"
    config = UpdateConfig(
        delay_ms=view.duration_ms("delay") or 0,
        max_failure_ratio=view.real("max_failure_ratio", 0, 1) or 0.0,
    )
    if action:
        config.failure_action = _ACTIONS[action]
    if order := view.choice("order", tuple(_ORDERS)):
        config.order = _ORDERS[order]
    parallelism = view.integer("parallelism")
    if parallelism is not None:
        config.parallelism = parallelism
    monitor_ms = view.duration_ms("monitor")
    if monitor_ms is not None:
        config.monitor_ms = monitor_ms
    return config


# ---- placement ---------------------------------------------------------------------------------------


def read_placement(service: MappingView, deploy: MappingView) -> Placement | None:
    """Parses a service's ``deploy.placement`` and ``platform``. Returns None if they do not affect placement."""
    view = deploy.view("placement")
    result = Placement(max_replicas_per_node=view.integer("max_replicas_per_node") or 0)
    if result.max_replicas_per_node and deploy.text("mode") in ("global", "global-job"):
        view.warn("max_replicas_per_node", "has no effect", "a global service has one task on every node")
        result.max_replicas_per_node = 0
    for node, path in view.items("constraints"):
        if isinstance(node, ScalarNode):
            try:
                rule = constraints.parse(node.text)
            except constraints.ConstraintSyntaxError as error:
                view.report.error(node.mark, path, str(error))
            else:
                result.constraints.append(f"{rule.key}{'==' if rule.equal else '!='}{rule.value}")
    for node, path in view.items("preferences"):
        spread = MappingView(node, path, view.report).text("spread") or ""
        if problem := constraints.preference_problem(spread):
            view.report.warn(node.mark, path, "has no effect, as in Swarm", problem)
        else:
            result.preferences.append(PlacementPreference(spread_descriptor=spread))
    platform = service.text("platform")
    if platform is not None:
        result.platforms.append(_platform(service, platform))
    return result if result.ByteSize() else None


def _platform(service: MappingView, text: str) -> Platform:
    parts = text.lower().split("/")
    if len(parts) == 1:
        parts = ["linux", *parts]
    is_well_formed = len(parts) <= 3 and all(parts)
    if parts[0] != "linux" or not is_well_formed:
        service.error(
            "platform",
            f"{text!r} is not a valid platform",
            "expected linux/architecture[/variant]",
            "write linux/amd64",
        )
    architecture = normal_architecture(parts[1])
    return Platform(os=parts[0], architecture=architecture, variant=parts[2] if len(parts) > 2 else "")
