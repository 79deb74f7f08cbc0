"""Routes, canaries and idle times in stack files."""

import pytest

from orch import edit_stack
from orch_model.ingress.one_line import parse_routes
from orch_proto.types_pb2 import Route
from support.compose.loading import as_stored, load, problems, service, service_problems


@pytest.mark.parametrize(
    ("text", "host", "path"),
    [
        ("shop.example.com", "shop.example.com", ""),
        ("HTTPS://Shop.Example.com./", "shop.example.com", ""),
        ("http://shop.example.com/API/v1/", "shop.example.com", "/API/v1"),
        ("Bücher.example", "xn--bcher-kva.example", ""),
        ("straße.example", "xn--strae-oqa.example", ""),
    ],
)
def test_a_host_may_be_written_as_people_do(text: str, host: str, path: str) -> None:
    """Files, flags and labels agree."""
    assert [*service(f"x-orch: {{routes: ['{text}']}}").endpoint.routes] == [Route(host=host, path=path)]
    assert parse_routes(text) == [Route(host=host, path=path)]


@pytest.mark.parametrize(
    ("settings", "port"),
    [("", 0), ("ports: ['81:80', '82:80', '53:53/udp']", 80), ("expose: [3000/tcp]\nports: ['22:22']", 3000)],
)
def test_the_port_is_the_only_declared_one(settings: str, port: int) -> None:
    """``expose`` comes before ``ports``. Without either, the managers ask the image."""
    assert service(f"x-orch: {{routes: a.test}}\n{settings}").endpoint.routes[0].port == port


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x-orch: {routes: [a.test]}\nexpose: [80, 81]", "has the ports 80, 81: write {host: a.test, port: 80}"),
        ("x-orch: {routes: ['a.test:8080']}", "set the route's port to 8080"),
        ("x-orch: {routes: [a_b.test]}", "a host is a DNS name"),
        ("x-orch: {routes: [10.0.0.1]}", "a host is a DNS name"),
        ("x-orch: {routes: ['a.test/api/*']}", "covers all below it"),
        ("x-orch: {routes: [{path: /x}]}", "the host is missing"),
        ("x-orch: {routes: [{host: a.test, prot: 1}]}", "port"),
        ("x-orch: {routes: [a.test, A.test/]}", "routed twice"),
        ("x-orch: {routes: [{host: a.test, certificate: pem}]}", "'pem' is not defined"),
        ("x-orch: {routes: [{host: a.test, redirect: A.test}]}", "redirects to itself"),
        ("x-orch: {routes: [{host: a.test, redirect: b.test/x}]}", "without a path"),
        ("x-orch: {routes: [{host: a.test, redirect: b.test, port: 1}]}", "takes no port"),
        ("x-orch: {routes: [a.test]}\ndeploy: {mode: replicated-job}", "a job cannot have routes"),
        ("x-orch: {routes: [a.test]}\nnetwork_mode: host", "cannot reach tasks"),
        ("x-orch: {idle_after: 1m}", "add a route"),
        ("x-orch: {routes: [a.test], idle_after: 1m}\ndeploy: {mode: global}", "cannot scale to zero"),
        ("x-orch: {canary: {traffic: 10%}}", "add a route"),
        ("x-orch: {routes: [a.test], canary: {traffic: 0.1}}", "such as 10%"),
        ("deploy: {labels: {orch.routes: 'a.test,prot=1'}}", "'prot' is unknown"),
    ],
)
def test_mistakes_are_reported_with_their_line(text: str, message: str) -> None:
    """Each has one message."""
    (problem,) = service_problems(text)
    assert problem.startswith("a.yml:4")
    assert message in problem


def test_two_services_cannot_have_one_route() -> None:
    """The message names the other one."""
    (problem,) = problems("services: {a: &a {image: a, x-orch: {routes: [a.test]}}, b: *a}")
    assert "services.a.x-orch.routes[0] also has it" in problem


def test_a_later_file_replaces_the_routes() -> None:
    """A staging override must not keep the production host."""
    texts = (f"services: {{web: {{image: a, x-orch: {{routes: [{host}]}}}}}}" for host in ("a.test", "b.test"))
    assert [*load(*texts).spec.services[0].endpoint.routes] == [Route(host="b.test")]


def test_labels_stand_in_for_missing_keys() -> None:
    """A file that is written for Docker's client means the same to orch."""
    labels = "{orch.routes: 'a.test/x,strip_path=true b.test', orch.idle_after: 1m, "
    labels += "orch.canary: '2,traffic=5%,promote_after=10m'}"
    keys = "{routes: [{host: a.test/x, strip_path: true}, b.test], idle_after: 1m, "
    keys += "canary: {replicas: 2, traffic: 5%, promote_after: 10m}}"
    one, other = service(f"expose: [80]\ndeploy: {{labels: {labels}}}"), service(f"expose: [80]\nx-orch: {keys}")
    assert (one.endpoint, one.idle_after_ms, one.canary) == (other.endpoint, other.idle_after_ms, other.canary)


def test_an_edited_stack_has_the_same_routes() -> None:
    """An edit does not need the content of a route's certificate."""
    text = """
secrets: {pem: {file: pem}, shared: {external: true}}
services:
  web:
    image: web
    expose: [80]
    x-orch:
      routes:
        - a.test
        - {host: a.test, path: /api, port: 8080, strip_path: true}
        - {host: www.a.test, redirect: a.test, certificate: shared}
        - {host: "*.b.test", certificate: pem}
      idle_after: 15m
      canary: {traffic: 0%}
"""
    loaded = load(text, files={"pem": "x"})
    assert edit_stack(as_stored(loaded)).spec.services == loaded.spec.services


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("services: {web: {image: web, deploy: {x-orch: {routes: a.test}}}}", "beside `image`"),
        ("services: {web: {image: web}}\nx-orch: {routes: a.test}", "beside `image`"),
        ("services: {web: {image: web, labels: {orch.routes: a.test}}}", "deploy.labels"),
        ("services: {web: {image: web, labels: {orch.route: a.test}}}", "deploy.labels"),
        ("services: {web: {image: web, deploy: {labels: {orch.route: a.test}}}}", "write orch.routes"),
        ("services: {web: {image: web, deploy: {labels: {orch.idle-after: 1m}}}}", "write orch.idle_after"),
    ],
)
def test_a_misplaced_or_misspelt_setting_is_not_ignored_silently(text: str, hint: str) -> None:
    """Other extension fields and labels are."""
    (warning,) = load(text).warnings
    assert hint in str(warning)


@pytest.mark.parametrize("text", ["routes: [a.test]", "deploy: {canary: {}}"])
def test_a_key_outside_x_orch_is_sent_there(text: str) -> None:
    """The usual advice for an unknown key is to remove it."""
    (problem,) = service_problems(text)
    assert "move it to the service's x-orch" in problem


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("x-orch: {cron: '@daily'}", "schedule"),
        ("healthcheck: {http: /healthz}", "move it to x-orch.healthcheck"),
        ("x-orch: {healthcheck: {tcp: 80, interval: 2s}}", "move it to the service's healthcheck"),
    ],
)
def test_an_unknown_key_leads_to_the_right_one(text: str, hint: str) -> None:
    """A health check's settings are in two places."""
    (problem,) = service_problems(text)
    assert hint in problem
