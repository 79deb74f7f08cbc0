"""HTTP and TCP health checks in stack files, flags and Docker's format."""

import pytest

from orch_cli.errors import UsageError
from orch_docker.documents import Document
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_spec_document
from orch_manager.stacks.changes import field_changes
from orch_manager.stacks.images import Pin
from orch_manager.stacks.route_ports import set_route_ports
from orch_model.ingress.rules import mismatches
from orch_proto.types_pb2 import HealthConfig, HttpCheck
from orch_rpc.errors import InvalidArgument
from support.cli.running import built
from support.compose.loading import container, service, service_problems


def http(port: int, path: str) -> HealthConfig:
    return HealthConfig(http=HttpCheck(port=port, path=path))


@pytest.mark.parametrize(
    ("check", "rest", "expected"),
    [
        ("http: 8080/healthz", "", http(8080, "/healthz")),
        ("http: 8080", "", http(8080, "/")),
        ("http: 'http://localhost:81/a?b=c'", "", http(81, "/a?b=c")),
        ("http: {port: 81, path: up}", "", http(81, "/up")),
        ("http: /up", "ports: ['80:3000']", http(3000, "/up")),
        ("http: {path: /up}", "expose: [9]\nports: ['80:3000']", http(9, "/up")),
        ("tcp: 5432", "healthcheck: {test: pg_isready, retries: 2}", HealthConfig(tcp_port=5432, retries=2)),
        ("tcp: 5432", "healthcheck: {disable: true}", HealthConfig(test=["NONE"])),
    ],
)
def test_spellings(check: str, rest: str, expected: HealthConfig) -> None:
    """Each natural spelling loads."""
    text = f"x-orch: {{healthcheck: {{{check}}}}}\n{rest}"
    assert container(text).healthcheck == expected


@pytest.mark.parametrize(
    ("check", "rest", "problem"),
    [
        ("{http: 'db:80/x'}", "", "only its own task"),
        ("{http: 'https://localhost/x'}", "", "plain HTTP"),
        ('{http: "80/a HTTP/1.1\\r\\nX: y"}', "", "printable ASCII"),
        ('{http: {port: 80, path: "/a\\n"}}', "", "printable ASCII"),
        ("{tcp: 65536}", "", "1 to 65535"),
        ("{tcp: 0}", "", "1 to 65535"),
        ("{tcp: 0}", "healthcheck: {disable: true}", "1 to 65535"),
        ("{tcp: 1, http: 2}", "", "either http or tcp"),
        ("{}", "", "either http or tcp"),
        ("{http: /up}", "expose: [1, 2]", "write 1/up"),
        (
            "{tcp: 22}",
            "network_mode: host",
            "with network_mode host, an HTTP or TCP check could reach any process on the node: use healthcheck.test",
        ),
    ],
)
def test_refusals(check: str, rest: str, problem: str) -> None:
    """A wrong value is refused with its line."""
    (found,) = service_problems(f"x-orch: {{healthcheck: {check}}}\n{rest}")
    assert "a.yml:4" in found
    assert problem in found


def test_the_manager_checks_again_and_finds_the_port() -> None:
    """A client cannot inject a header, and a check without a port gets the image's only one."""
    spec = service("x-orch: {healthcheck: {http: /up}}")
    with pytest.raises(InvalidArgument, match="write 1/up"):
        set_route_ports(spec, None, {"web": Pin("", ports=frozenset({1, 2}))}, "cannot deploy")
    set_route_ports(spec, None, {"web": Pin("", ports=frozenset({7}))}, "cannot deploy")
    assert spec.task.container.healthcheck == http(7, "/up")
    spec.task.container.healthcheck.http.path = "/\r\nHost: other"
    assert "not valid" in dict(mismatches(spec))["healthcheck"]


def test_a_plan_names_the_key() -> None:
    """A changed check is one line of a plan."""
    old, new = (service(f"x-orch: {{healthcheck: {{tcp: {port}}}}}") for port in (1, 2))
    assert [change.path for change in field_changes(old, new, {})] == ["x-orch.healthcheck.tcp"]


def test_flags_replace_each_other() -> None:
    """The latest kind of check wins, and other updates keep it."""
    spec = built("--health-http 80/up web")
    for flags, expected in (
        ("--replicas 2", http(80, "/up")),
        ("--health-tcp 81", HealthConfig(tcp_port=81)),
        ("--health-cmd true", HealthConfig(test=["CMD-SHELL", "true"])),
        ("--health-http 82", http(82, "/")),
        ("--no-healthcheck", HealthConfig(test=["NONE"])),
        ("--health-tcp 83", HealthConfig(tcp_port=83)),
        ("--health-retries 2", HealthConfig(tcp_port=83, retries=2)),
        ("--health-tcp off", HealthConfig(retries=2)),
    ):
        assert (spec := built(f"web {flags}", spec)).task.container.healthcheck == expected
    with pytest.raises(UsageError, match="conflict"):
        built("--health-tcp 1 --health-cmd true web")


def test_a_label_stands_in_for_docker() -> None:
    """The label replaces the file's test, and deploying the same file again changes nothing."""
    document = service_spec_document(built("--health-cmd true web"))
    document["Labels"] = {"orch.healthcheck": "http=80/up"}
    first, warnings = read_service_spec(Document(document))
    assert (first.task.container.healthcheck, warnings) == (http(80, "/up"), [])
    assert read_service_spec(Document(document), first)[0] == first
