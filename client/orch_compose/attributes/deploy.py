"""The tables of Compose attributes under a service's ``deploy`` key, with orch's level of support for each."""

from typing import Final

from orch_compose.schema import (
    EXTENSION,
    LABELS,
    Shape,
    Table,
    supported,
    warn,
)

UPDATE: Final[Table] = {
    "parallelism": supported(note="default 1; 0: all at once"),
    "delay": supported(),
    "failure_action": supported(note="pause, continue, rollback (a failed rollback pauses)"),
    "monitor": supported(note="default 5s"),
    "max_failure_ratio": supported(note="0 to 1"),
    "order": supported(note="stop-first, start-first"),
    "x-": EXTENSION,
}

LIMITS: Final[Table] = {
    "cpus": supported(note="a number or string"),
    "memory": supported(),
    "pids": supported(note="default 4096; 0 or -1: unlimited"),
}

DEVICE_REQUEST: Final[Table] = {
    "driver": supported(note="nvidia, amd, cdi, or a CDI kind such as vendor.com/class; default: the node's GPUs"),
    "count": supported(note="a number or `all`, the default"),
    "device_ids": supported(Shape.LIST, "names such as 0; with the driver cdi, vendor.com/class=name"),
    "capabilities": supported(Shape.LIST, "gpu; a task gets all that the CDI specification lists, whatever the others"),
    "options": warn("the node's CDI specification decides what a task gets"),
}

RESERVATIONS: Final[Table] = {
    "cpus": supported(),
    "memory": supported(),
    "generic_resources": supported(
        Shape.ENTRIES,
        "nodes offer them with `orchd --generic-resource`",
        {"discrete_resource_spec": supported(Shape.TABLE, children={"kind": supported(), "value": supported()})},
    ),
    "devices": supported(Shape.ENTRIES, "[GPUs and other devices](../guides/gpus.md), one task each", DEVICE_REQUEST),
}

DEPLOY: Final[Table] = {
    "mode": supported(note="replicated, global, replicated-job, global-job"),
    "replicas": supported(),
    "endpoint_mode": supported(note="vip, dnsrr"),
    "labels": supported(LABELS, "service labels"),
    "update_config": supported(Shape.TABLE, children=UPDATE),
    "rollback_config": supported(Shape.TABLE, children=UPDATE),
    "resources": supported(
        Shape.TABLE,
        children={
            "limits": supported(
                Shape.TABLE, "applied to running tasks; a task above the new memory limit is replaced", children=LIMITS
            ),
            "reservations": supported(
                Shape.TABLE, "capacity that the scheduler reserves for the task", children=RESERVATIONS
            ),
        },
    ),
    "restart_policy": supported(
        Shape.TABLE,
        children={
            "condition": supported(
                note="any, on-failure, none; always and unless-stopped are read as any, with a warning"
            ),
            "delay": supported(note="default 5s"),
            "max_attempts": supported(),
            "window": supported(),
        },
    ),
    "placement": supported(
        Shape.TABLE,
        children={
            "constraints": supported(
                Shape.LIST,
                "== and !=; node.id, hostname, ip, role, platform.os, platform.arch, labels.*, engine.labels.*",
            ),
            "preferences": supported(Shape.ENTRIES, children={"spread": supported()}),
            "max_replicas_per_node": supported(),
        },
    ),
    "x-": EXTENSION,
}
