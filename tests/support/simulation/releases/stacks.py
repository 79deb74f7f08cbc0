"""The stacks of the state machine as plain data, and their Compose files."""

import io
import json
from dataclasses import dataclass, fields
from typing import Any, Literal

import orch

HOST, PUBLISHED_PORT = "shop.localhost", 8800
MONITOR_S, IDLE_S = 10, 40
MAX_LOSS_S = 300

#: "crashes" exits before its first health check. "crashes late" passes it, and exits within the monitor period.
Program = Literal["good", "crashes", "crashes late", "unplaceable", "answers 500"]
#: Every migration also refuses a schema that is newer than its own.
Migration = Literal["completes", "fails", "fails late"]


@dataclass(frozen=True)
class Data:
    """Prints as the shortest Python expression that recreates it."""

    def __str__(self) -> str:
        given = (each.name for each in fields(self) if getattr(self, each.name) != each.default)
        return f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in given)})"


@dataclass(frozen=True)
class Shape(Data):
    """What all releases of a stack share. Its main service is called the site."""

    replicas: int | Literal["global"] = 2
    one_per_node: bool = False
    order: str = "start-first"
    failure_action: str = "pause"
    #: The file leaves out the order and the failure action. The fields above then say what the user expects.
    uses_defaults: bool = False
    health_check: bool = True
    #: The monitor period is longer than the default one.
    long_monitor: bool = True
    route: bool = False
    #: The route has the access rules of `File.allowed`.
    protected: bool = False
    port: bool = False
    canary: bool = False
    autoscale: bool = False
    idle: bool = False
    volume: bool = False
    #: The volumes have a standby.
    standby: bool = False
    #: They also fail over automatically.
    failover: bool = False
    secret: bool = False
    #: A sidecar shares the site's network. If the site has a volume, the sidecar has one too.
    pod: bool = False
    migration: Literal["", "job", "one-shot"] = ""
    #: The site depends on the migration.
    waits: bool = True
    #: A scheduled job depends on the site.
    schedule: bool = False


@dataclass(frozen=True)
class File(Data):
    """The contents of the stack file for one deploy."""

    release: int = 1
    program: Program = "good"
    migration: Migration = "completes"
    name: str = "web"
    port: int = 80
    password: int = 1
    proxy_protocol: bool = False
    #: The only node that the site may use, if any.
    node: str = ""
    #: The release of a service that has nothing to do with the site, or 0 if there is none.
    worker: int = 0
    #: The cluster has made this release from the file, by rolling back one service. The oracle cannot tell its content.
    is_mixed: bool = False

    @property
    def allowed(self) -> tuple[str, ...]:
        """Who may enter. Each release changes it, and every third one opens the site."""
        return () if self.release % 3 == 1 else (f"10.{self.release}.0.0/16",)

    @property
    def is_good(self) -> bool:
        return self.program == "good" and self.migration == "completes" and not self.is_mixed


def _service(role: str, release: int, program: str = "good", port: int = 0) -> dict[str, Any]:
    environment = {"ROLE": role, "RELEASE": release, "PROGRAM": program, "PORT": port}
    return {"image": "box:1", "environment": environment, "deploy": {}, "x-orch": {}}


def _site(shape: Shape, file: File) -> dict[str, Any]:
    site = _service("site", file.release, file.program, file.port)
    deploy, extensions = site["deploy"], site["x-orch"]
    deploy["mode" if shape.replicas == "global" else "replicas"] = shape.replicas
    deploy["rollback_config"] = {"order": shape.order, "monitor": f"{MONITOR_S}s" if shape.long_monitor else "5s"}
    deploy["update_config"] = {**deploy["rollback_config"], "failure_action": shape.failure_action}
    if shape.uses_defaults:
        del deploy["rollback_config"], deploy["update_config"]
        if shape.long_monitor:
            deploy["rollback_config"] = deploy["update_config"] = {"monitor": f"{MONITOR_S}s"}
    deploy["placement"] = {"max_replicas_per_node": 1} if shape.one_per_node else {}
    if file.node:
        deploy["placement"]["constraints"] = [f"node.id == {file.node}"]
    if file.program == "unplaceable":
        deploy["placement"]["constraints"] = ["node.labels.disk == ssd"]
    rules = {"allow_ips": file.allowed} if shape.protected and file.allowed else {}
    options = [
        (shape.health_check, site, "healthcheck", {"test": ["CMD", "true"], "interval": "1s"}),
        (shape.port, site, "ports", [f"{PUBLISHED_PORT}:{file.port}"]),
        (shape.volume, site, "volumes", ["data:/data"]),
        (shape.secret, site, "secrets", ["password"]),
        (
            shape.migration and shape.waits,
            site,
            "depends_on",
            {"migrate": {"condition": "service_completed_successfully"}},
        ),
        (shape.route, extensions, "routes", [{"host": HOST, "port": file.port, **rules}]),
        (shape.canary, extensions, "canary", {"replicas": 1}),
        (shape.autoscale, extensions, "autoscale", {"min": shape.replicas, "max": 4, "requests": 20}),
        (shape.idle, extensions, "idle_after", f"{IDLE_S}s"),
        (file.proxy_protocol, extensions, "proxy_protocol", "v1"),
    ]
    for is_wanted, table, key, value in options:
        if is_wanted:
            table[key] = value
    return site


def load(shape: Shape, file: File) -> orch.LoadedStack:
    """Writes a Compose file, and reads it with the real loader."""
    services = {file.name: _site(shape, file)}
    document: dict[str, Any] = {"services": services}
    job = {"deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}}
    volume: dict[str, Any] = {"x-orch": {"standby": "1m"}} if shape.standby else {}
    if shape.failover:
        volume["x-orch"]["failover"] = {"max_loss": f"{MAX_LOSS_S}s"}
    if shape.volume:
        document["volumes"] = {"data": volume}
    if shape.secret:
        document["secrets"] = {"password": {"environment": "PASSWORD"}}
    if shape.pod:
        services["sidecar"] = _service("sidecar", file.release) | {"network_mode": f"service:{file.name}"}
    if shape.pod and shape.volume:
        services["sidecar"]["volumes"] = ["logs:/logs"]
        document["volumes"]["logs"] = volume
    if shape.migration:
        kind = job if shape.migration == "job" else {"restart": "no"}
        services["migrate"] = _service("migration", file.release, file.migration) | kind
    if shape.schedule:
        schedule = {"depends_on": [file.name], "x-orch": {"schedule": "@yearly"}}
        services["report"] = _service("report", 1, "completes") | job | schedule
    if file.worker:
        services["worker"] = _service("worker", file.worker)
    text = io.BytesIO(json.dumps(document).encode())
    return orch.load_stack(text, name="shop", environment={"PASSWORD": str(file.password)})
