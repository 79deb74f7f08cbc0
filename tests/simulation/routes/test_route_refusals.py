"""When the managers refuse a route, the user learns its file and line."""

import pytest

from orch._stack_apply import locating_refusals
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest, CreateRequest
from orch_rpc.errors import OrchError
from support.compose.loading import load
from support.simulation.route_harness import EVIL, SHOP, World, pem, simulated, web

STACK = """services:
  web:
    image: web:1
    x-orch:
      routes:
        - {host: a.test, port: 80, certificate: pem, allow_ips: '::1'}
        - %s
        - {host: '*.w.test', port: 80}
secrets: {pem: {file: pem}, other: {file: pem}, template: {file: users, template_driver: golang}, %s}
"""
EXTERNAL = "users: {external: true, name: %s}"


async def refusal(world: World, text: str) -> str:
    stack = load(text, files={"pem": pem("a.test"), "users": "ann:sesame"})
    with pytest.raises(OrchError) as caught, locating_refusals(stack):
        await world.call("ApplyStack", ApplyStackRequest(spec=stack.spec), SHOP)
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "secret", "limit", "message"),
    [
        ("host: old.test, port: 80", "", {}, "belongs to service shop_old"),
        ("host: b.example.org, port: 80", "", {}, "the host b.example.org"),
        ("host: '*.example.com', port: 80", "", {}, "without its DNS zone"),
        ("host: a.test/x", "", {}, "needs a port"),
        ("host: b.test, redirect: back.test", "", {}, "loop"),
        ("host: b.test, port: 80, certificate: pem", "", {}, "valid chain for b.test"),
        ("host: a.test/x, port: 80, certificate: other", "", {}, "different certificates"),
        ("host: b.test, port: 80, basic_auth: template", "", {}, "only tasks expand"),
        ("host: b.test, port: 80, basic_auth: users", "shop_bad", {}, "shop_bad cannot protect b.test"),
        ("host: b.test, port: 80, basic_auth: users", "shop_gone", {}, "does not exist"),
        ("host: b.test, port: 80, certificate: users", "evil_pem", {}, "secret evil_pem"),
        ("host: b.test, port: 80, forward_auth: evil.test", "", {}, "belongs to another team"),
        ("host: b.w.test, port: 80, allow_ips: '::1'", "", {"WILDCARD_ROUTE_COPIES": 0}, "*.w.test times"),
        ("host: b.test, port: 80", "", {"TEAM_HOSTS": 3}, "3 hosts"),
        ("host: a.test/x, port: 80", "", {"TEAM_ROUTES": 3}, "3 routes in"),
        ("host: a.test/x, port: 80", "", {"TEAM_SERVERS": 3}, "routes times tasks"),
        ("host: b.test, port: 80, allow_ips: '::1'", "", {"TEAM_ALLOWED_RANGES": 1}, "ranges in allow_ips"),
        ("host: b.test, port: 80, redirects: {/a: /b}, rate_limit: 1/s", "", {"TEAM_PATH_RULES": 1}, "1 redirects and"),
    ],
)
def test_a_refusal_has_the_line_of_its_route(
    route: str, secret: str, limit: dict[str, int], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The routes before and after it are deployed already."""

    async def scenario(world: World) -> None:
        await world.configure(ingress={"acme_directory": "https://localhost:1/directory"})
        await world.allow("evil", "evil.test", "back.test")
        await world.deploy("evil", EVIL, web=web("evil.test, {host: back.test, redirect: b.test}"))
        await world.allow("shop", "a.test", "b.test", "old.test", "*.w.test", "*.example.com")
        await world.create("shop_old", {"host": "old.test", "port": 80}, user=SHOP)
        await world.deploy("shop", SHOP, web=web("{host: a.test, allow_ips: '::1'}, '*.w.test'"))
        await world.call("Create", CreateRequest(spec={"secret": {"annotations": {"name": "shop_bad"}, "data": b"x"}}))
        for name, value in limit.items():
            monkeypatch.setattr(defaults, name, value)
        error = await refusal(world, STACK % ("{" + route + "}", secret and EXTERNAL % secret))
        assert message in error
        assert "a.yml:7: " in error

    simulated(scenario)()


@pytest.mark.slow
@simulated
async def test_a_route_that_no_node_can_serve_has_its_line(world: World) -> None:
    """That of a label is the label's own."""
    text = "services:\n web:\n  image: web:1\n  deploy:\n   labels:\n    - a=b\n    - orch.routes=a.test,port=80"
    await world.allow("shop", "a.test")
    await world.configure(ingress={"constraints": ["node.hostname==none"]})
    assert "a.yml:7: no node can serve routes" in await refusal(world, text)
    await world.deploy("blog", web=web("", "ports: ['80:80']"))
    assert "a.yml:7: routes need port 80" in await refusal(world, text)
