"""Parses ``healthcheck`` and ``x-orch.healthcheck``."""

from orch_compose.syntax.nodes import ListNode, MapNode, ScalarNode
from orch_compose.syntax.view import MappingView
from orch_model.ingress.parsing import tcp_ports, tcp_targets
from orch_model.services.port_checks import set_port_check, unknown_check_port
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import HealthConfig


def read_healthcheck(view: MappingView) -> HealthConfig | None:
    """Parses a service's ``healthcheck`` mapping. Returns None if it is absent, so that the image's check applies."""
    if not view:
        return None
    disabled = view.boolean("disable")
    test = _health_test(view)
    if disabled and test not in ([], ["NONE"]):
        view.warn("disable", "the test is ignored", "disable switches the check off", "remove test, or disable")
    config = HealthConfig(test=["NONE"] if disabled else test)
    for key in ("interval", "timeout", "start_period", "start_interval"):
        # Zero means "inherit from the image", as in Docker.
        if value := view.duration_ms(key):
            setattr(config, f"{key}_ms", value)
    if retries := view.integer("retries", 0, 2**31 - 1):
        config.retries = retries
    return config


def read_port_check(service: MappingView, spec: ServiceSpec) -> None:
    """Parses ``x-orch.healthcheck``, an HTTP or TCP health check, into the service's spec.

    An HTTP check without a port uses the only TCP port in ``expose``, or else in ``ports``. If the file declares no
    port at all, the port stays 0 and the managers find one.
    """
    extension = service.view("x-orch")
    health = spec.task.container.healthcheck
    view = extension.view("healthcheck")
    if extension.has("healthcheck") and view.has("http") == view.has("tcp"):
        extension.error("healthcheck", "expected either http or tcp", "", "write {http: 8080/healthz} or {tcp: 5432}")
    for kind in filter(view.has, ("http", "tcp")):
        if kind == "http" and isinstance(view.get(kind), MapNode):
            table = view.view(kind)
            port = table.integer("port", 1, 65535) or ""
            path = table.text("path") or ""
            text = f"{port}/{path.removeprefix('/')}"
        else:
            text = view.text(kind) or ""
        try:
            set_port_check(health, f"{kind}={text}")
        except ValueError as error:
            view.error(kind, f"{text!r} is not valid", str(error))
    if health.HasField("http") and not health.http.port:
        declared = tcp_ports(service.strings("expose")) or tcp_targets(spec.endpoint.ports)
        if len(declared) > 1:
            view.error("http", unknown_check_port(health.http, declared))
        health.http.port = min(declared, default=0)


def _health_test(view: MappingView) -> list[str]:
    node = view.get("test")
    if isinstance(node, ScalarNode):
        text = view.text("test")
        if text is None:
            return []
        return ["NONE"] if text == "NONE" else ["CMD-SHELL", text]
    words = view.strings("test")
    if isinstance(node, ListNode) and words:
        if words[0] not in ("CMD", "CMD-SHELL", "NONE"):
            why = f"the list must start with CMD, CMD-SHELL or NONE, not {words[0]!r}"
            view.warn("test", "no health check runs, as in Swarm", why, "put CMD before it")
            return ["NONE"]
        if words[0] == "CMD-SHELL" and len(words) > 2:
            why = "the other words become the shell's $0, $1 and so on, as in Docker"
            view.warn("test", f"the shell runs only {words[1]!r}", why, "use CMD for a list of words")
        elif words[0] != "NONE" and len(words) < 2:
            view.error("test", f"{words[0]} needs a command", "the list has no other items")
    return words
