"""The options of routes mean the same everywhere, and no mistake in them leaves a host open."""

import pytest

from orch import edit_stack
from orch_compose.syntax.report import ComposeError
from orch_manager.stacks.changes import field_changes, route_changes
from orch_model.ingress.access_rule_syntax import parse_forward_auth, parse_range
from orch_model.ingress.forward_auth import ForwardAuthTargets
from orch_model.ingress.listing import service_routes
from orch_model.ingress.one_line import parse_routes
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.ingress.passwords import parse_passwords
from orch_model.ingress.rules import invalid_route_reason
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import AccessRules, EndpointSpec, Route
from support.compose.loading import as_stored, load, service, service_problems

OPTIONS = "port: 80, allow_ips: [10.0.0.0/8, fd00::/8], basic_auth: users, forward_auth: b.test/v?a=b, "
OPTIONS += "public_paths: [/x, /y], "
OPTIONS += "sticky: true, protocol: h2c, hsts: 30d"
STACK = """secrets: {users: {file: users, name: users}}
services: {web: {image: web, x-orch: {routes: [{host: a.test, OPTIONS}]}}}
""".replace("OPTIONS", OPTIONS.replace("b.test/v?a=b", "'b.test/v?a=b'"))
LINE = "a.test,port=80,allow_ips=10.0.0.0/8,allow_ips=fd00::/8,basic_auth=users,forward_auth=b.test/v?a=b,"
LINE += "public_paths=/x,public_paths=/y,"
LINE += "sticky=true,protocol=h2c,hsts=30d"
FILES = {"users": "ann:sesame"}


def test_every_field_of_a_route_has_a_row() -> None:
    """The managers fill in the IDs."""
    fields = {
        *Route.DESCRIPTOR.fields_by_name,
        *(f"access_rules.{name}" for name in AccessRules.DESCRIPTOR.fields_by_name),
    }
    rows = {option.field for option in ROUTE_OPTIONS.values()}
    assert fields - rows == {"host", "access_rules", "certificate_id", "access_rules.basic_auth_id"}


def test_file_line_and_plan_agree() -> None:
    """An edit can load the file without the secret's content."""
    loaded = load(STACK, files=FILES)
    stack = loaded.spec
    assert list(stack.services[0].endpoint.routes) == parse_routes(LINE)
    assert [change.new_value for change in route_changes(None, stack.services[0])] == ["{" + OPTIONS + "}"]
    assert edit_stack(as_stored(loaded)).spec.services == stack.services


@pytest.mark.parametrize(
    ("text", "seconds"), [("true", 31536000), ("false", None), ("off", None), ("0", 0), ("5m", 300)]
)
def test_hsts_is_a_switch_or_a_duration(text: str, seconds: int | None) -> None:
    """Zero is a header too."""
    stack = load("services: {web: {image: web, x-orch: {routes: [{host: a.test, hsts: " + text + "}]}}}").spec
    expected = [Route(host="a.test", hsts_s=seconds)]
    assert list(stack.services[0].endpoint.routes) == parse_routes(f"a.test,hsts={text}") == expected


def test_values_get_the_normal_form_that_managers_demand() -> None:
    """A client that skips the parser gets nothing past them."""
    ranges = {"10.0.0.1": "10.0.0.1/32", "FD00:0::1": "fd00::1/128", "::ffff:10.0.0.0/104": "10.0.0.0/8"}
    for text, normal in ranges.items():
        assert parse_range(text) == normal
        assert f"write {normal}" in invalid_route_reason(
            Route(host="a.test", access_rules=AccessRules(allow_ips=[text]))
        )
    assert parse_forward_auth("https://B.test/v/") == "b.test/v/"
    assert parse_forward_auth("b.test?a=b") == "b.test/?a=b"
    for rules in (
        AccessRules(),
        AccessRules(forward_auth="b.test/v\n"),
        AccessRules(basic_auth="users", public_paths=[""]),
    ):
        assert invalid_route_reason(Route(host="a.test", access_rules=rules))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("allow_ips: []", "is empty"),
        ("allow_ips: null", "is empty"),
        ("basic_auth: '${UNSET}'", "is empty"),
        ("forward_auth: ''", "is empty"),
        ("allow_ips: ['${UNSET}']", "expected one address"),
        ("allow_ips: 10.0.0.1/8", "10.0.0.0/8 for the whole range"),
        ("allow_ips: 'fe80::1%a;b'", "expected one address"),
        ("password: users", "basic_auth"),
        ("basicauth: users", '"basic_auth"'),
        ("basic_auth: users", "not defined"),
        ("forward_auth: 'auth:4180/v'", "without a port"),
        ("forward_auth: 'b.test/v?a;b'", "a query has"),
        ("forward_auth: /verify", "such as auth.example.com/verify"),
        ("forward_auth: off", "remove forward_auth"),
        ("forward_auth: b.test, public_paths: yes", "lists the paths"),
        ("allow_ips: '::1, ::2'", "as a list"),
        ("basic_auth: 'ann:example'", "basic_auth: expected the name of a secret"),
        ("basic_auth: ./users.txt", "{file: PATH}"),
        ("forward_auth: b.test, public_paths: true", "lists the paths"),
        ("redirect: *.b.test", "put quotes around"),
        ("public_paths: /x", "no access rules"),
        ("forward_auth: b.test, public_paths: /", "the whole host"),
        (
            "forward_auth: b.test, path: /x",
            "a.test/x cannot have access rules, because a path can be spelled in too many ways",
        ),
        ("redirect: b.test, sticky: true", "do not apply"),
        ("protocol: grpc", "http, h2c"),
        ("hsts: 300", "such as 30d"),
        ("hsts: 99999d", "at most"),
    ],
)
def test_a_bad_value_is_refused_with_its_line(text: str, message: str) -> None:
    """Each has one message."""
    (problem,) = service_problems(f"x-orch: {{routes: [{{host: a.test, {text}}}]}}")
    assert problem.startswith("a.yml:4")
    assert message in problem


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a.test,allow_ips=", "is empty"),
        ("a.test,basic_auth= b.test", "is empty"),
        ("a.test,password", "did you mean"),
        ("a.test,h2c", "protocol=h2c"),
        ("a.test,forward_auth=true", "remove forward_auth"),
        ("a.test,basic_auth=ann:example", "not valid; basic_auth takes the name of a secret"),
        ("a.test basic_auth users", "basic_auth=SECRET"),
        ("a.test,sticky", "sticky=true"),
        ("a.test,allow_ips=10.0.0.1,10.0.0.2", "repeat the key"),
        ("a.test,public_paths=x,y,basic_auth=users", "repeat the key"),
        ("a.test,b.test,basic_auth=users", "space between routes"),
        ("a.test,forward_auth=b.test,forward_auth=c.test", "twice"),
        ("a.test/x,basic_auth=users", "a.test/x cannot have"),
        pytest.param("a.test,basic_auth=" + "a" * 300, "basic_auth has 300", id="long"),
    ],
)
def test_a_bad_label_is_refused_with_its_line(text: str, message: str) -> None:
    """Flags have the same parser."""
    (problem,) = service_problems(f"deploy: {{labels: {{orch.routes: '{text}'}}}}")
    assert problem.startswith("a.yml:4")
    assert message in problem


@pytest.mark.parametrize(
    "labels", ["a: b\n    orch.routes: a.test,allow_ips=x", "- a=b\n    - orch.routes=a.test,allow_ips=x"]
)
def test_an_error_has_the_line_of_its_label(labels: str) -> None:
    """A service may have many."""
    with pytest.raises(ComposeError, match=r"a\.yml:7:"):
        load(f"services:\n web:\n  image: web\n  deploy:\n   labels:\n    {labels}")


def test_a_host_may_have_the_name_of_an_option() -> None:
    """Such a host comes first, or after ``host=``."""
    assert parse_routes("login,port=80 host=public") == [Route(host="login", port=80), Route(host="public")]


@pytest.mark.parametrize(
    "label", ["orch.routes: 'a.test,allow_ips=::1'", "orch.allow_ips: x", "orch.allow: x", "orch.routes.login: x"]
)
def test_access_rules_in_a_label_that_does_not_count_give_a_warning(label: str) -> None:
    """The key in ``x-orch`` wins, and options have no labels of their own."""
    text = "services: {web: {image: web, x-orch: {routes: a.test}, deploy: {labels: {" + label + "}}}}"
    (warning,) = load(text).warnings
    assert "label orch.routes" in str(warning)


def test_a_later_file_that_drops_access_rules_gives_a_warning() -> None:
    """Routes are replaced as a whole. At the first deploy, the managers have no access rules that they could miss."""
    text = "services: {web: {image: web, x-orch: {routes: %s}}}"
    closed = text % "[{host: a.test, allow_ips: '::1'}]"
    (warning,) = load(closed, text % "[{host: a.test, port: 81}]").warnings
    assert str(warning).startswith("b.yml:1: services.web.x-orch.routes: these routes have no access rules")
    for later in (closed, text % "!override [a.test]", text % "[]", "services: {web: {image: other}}"):
        assert not load(closed, later).warnings


@pytest.mark.parametrize(
    "form",
    [
        "x-orch: {routes: %s [b.test]}",
        "deploy: {labels: {orch.routes: %s b.test}}",
        "deploy: {labels: [%s orch.routes=b.test]}",
    ],
)
def test_access_rules_that_extends_or_a_label_drops_give_a_warning(form: str) -> None:
    """A label replaces only a label."""
    for rules in (
        "deploy: {labels: ['orch.routes=a.test,allow_ips=::1']}",
        "x-orch: {routes: [{host: a.test, forward_auth: c.test}]}",
    ):
        base = "services: {web: {image: web, " + rules + "}}"
        is_replaced = "x-orch" in form or "labels" in rules
        for tag in ("", "!override"):
            later = "services: {web: {%s " + form % tag + "}}"
            extended = load(later % "extends: {file: base, service: web},", files={"base": base})
            for stack in (load(base, later % ""), extended):
                expected = [True] if is_replaced and not tag else []
                assert ["!override" in warning.hint for warning in stack.warnings] == expected


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("allow_ips: [" + "10.0.0.1, " * 257 + "]", 8),
        ("public_paths: [" + "/a, " * 65 + "]", 8),
        ("public_paths:\n    - /a\n    - /" + "a" * 300, 10),
        ("forward_auth: b.test/" + "a" * 5000, 8),
        ("path: /" + "a" * 300, 8),
        ("port: 80\n  - port: 80\n    host: c.test/" + "a" * 300, 10),
    ],
    ids=lambda value: str(value)[:9],
)
def test_a_value_beyond_its_limit_has_its_own_line(text: str, line: int) -> None:
    """A path may be a part of the host."""
    (problem,) = service_problems(f"x-orch:\n  routes:\n  - b.test\n  - host: a.test\n    {text}")
    assert problem.startswith(f"a.yml:{line}:")
    assert "limit" in problem


def test_passwords_are_read_as_editors_write_them() -> None:
    """Only the first colon ends the name."""
    assert parse_passwords("\ufeffann:a:b c\r\n\r\n# left\nbö:$1$#".encode()) == [b"ann:a:b c", "bö:$1$#".encode()]
    for data in (b"\n", "a:b".encode("utf-16"), b"".join(b"a:%d\n" % number for number in range(257))):
        with pytest.raises(ValueError, match=r"no passwords|not UTF-8|more than"):
            parse_passwords(data)


@pytest.mark.parametrize(
    "line", ["sesame", "sesame:", "a: sesame", "a:$2y$05$" + "sesame" * 9, "a:" + "sesame" * 99], ids=len
)
def test_a_bad_password_is_named_by_its_line_only(line: str) -> None:
    """Messages end up in the logs of pipelines."""
    with pytest.raises(ComposeError, match="line 2") as caught:
        load(STACK, files={"users": f"a:b\n{line}"})
    assert "sesame" not in str(caught.value)


def test_a_listing_has_the_access_rules_in_force() -> None:
    """Another service has declared it."""
    stored = Service(spec=service("x-orch: {routes: [{host: a.test/x, port: 80, protocol: h2c}]}"))
    stored.protected_hosts["a.test"].access_rules.basic_auth = "users"
    (listed,) = service_routes([stored])
    assert listed.options == {"basic_auth": ["users"], "protocol": ["h2c"]}
    assert listed.summary == "port 80 (basic_auth, h2c)"


def test_a_plan_shows_new_passwords() -> None:
    """The file reads the same."""
    old, new = (
        EndpointSpec(routes=[Route(host="a.test", access_rules=AccessRules(basic_auth="users", basic_auth_id=each))])
        for each in "ab"
    )
    (change,) = field_changes(old, new)
    assert (change.path, change.new_value) == ("x-orch.routes[a.test].basic_auth", "new content")


def test_the_query_of_forward_auth_is_not_a_part_of_its_path() -> None:
    """The route may have exactly that path."""
    stored = Service(spec=service("x-orch: {routes: a.test/verify}"))
    assert ForwardAuthTargets(lambda _host: [stored]).find(AccessRules(forward_auth="a.test/verify?group=a"))


@pytest.mark.parametrize("line", [b"ann:one\n", b"#\n"])
def test_lines_without_a_new_password_are_limited_too(line: bytes) -> None:
    """The leader would read 100,000 of them for each host, while other writes wait."""
    with pytest.raises(ValueError, match="more than 1024 lines"):
        parse_passwords(b"bob:two\n" + line * 1024)
