"""A route's redirects, headers, compress and rate_limit mean the same everywhere, and a bad entry has its line."""

import re
from typing import Any

import pytest

from orch_manager.stacks.changes import field_changes
from orch_model.ingress.listing import routes_digest
from orch_model.ingress.one_line import parse_routes
from orch_model.ingress.options import web_rule_words
from orch_model.ingress.rules import invalid_route_reason
from orch_proto.types_pb2 import EndpointSpec, Route
from support.compose.loading import service, service_problems

FILE = """\
x-orch:
  routes:
    - host: a.test
      redirects:
        /café: /caf%c3%a9s 308
        /blog/*: https://Blog.test/*  301
        /wiki/Help:Index: https://b.test?a,b#c
      headers:
        Permissions-Policy: camera=(self "https://b.test"), usb=()
        Server: ""
        X-Powered-By:
        X-XSS-Protection: 0
      compress: true
      rate_limit: [100/s, /login/ 5/m]
"""
LINE = (
    'a.test,redirects=/café:/cafés,redirects="/blog/*: https://blog.test/* 301",'
    '"redirects=/wiki/Help:Index: https://b.test/?a,b#c",'
    'headers="Permissions-Policy: camera=(self ""https://b.test""), usb=()",headers=Server:,headers=X-Powered-By:,'
    'headers=X-XSS-Protection:0,compress=true,rate_limit=100/s,rate_limit="/login 5/m"'
)
ROUTE = Route(
    host="a.test",
    redirects={
        "/caf%C3%A9": "/caf%C3%A9s",
        "/blog/*": "https://blog.test/* 301",
        "/wiki/Help:Index": "https://b.test/?a,b#c",
    },
    headers={
        "Permissions-Policy": 'camera=(self "https://b.test"), usb=()',
        "Server": "",
        "X-Powered-By": "",
        "X-XSS-Protection": "0",
    },
    compress=True,
    rate_limit=["100/s", "/login 5/m"],
)


def test_a_file_and_a_line_give_the_same_route() -> None:
    """The words in messages can be pasted into a flag."""
    assert list(service(FILE).endpoint.routes) == [ROUTE]
    assert parse_routes(f"{LINE} b.test") == [ROUTE, Route(host="b.test")]
    assert parse_routes(",".join(["a.test", *web_rule_words(ROUTE)])) == [ROUTE]


def test_a_plan_names_each_changed_entry_and_a_deploy_waits_for_it() -> None:
    """None of them restarts a task."""
    changed = Route()
    changed.CopyFrom(ROUTE)
    changed.headers["Server"] = "shop"
    (change,) = field_changes(EndpointSpec(routes=[ROUTE]), EndpointSpec(routes=[changed]))
    assert (change.path, change.old_value, change.new_value) == ("x-orch.routes[a.test].headers.Server", '""', "shop")
    assert routes_digest([ROUTE], len, []) != routes_digest([changed], len, [])


@pytest.mark.parametrize(
    ("option", "entry", "message"),
    [
        ("redirects", "old: /b", "such as /old"),
        ("redirects", "/p/a?b: /b", "without a query"),
        ("redirects", "/p/a*: /b", "such as /old/*"),
        ("redirects", "/p/../a: /b", "such as /old"),
        ("redirects", "/pa: /b", "outside the route"),
        ("redirects", "/p/a:", "expected a target"),
        ("redirects", "/p/a: example.com", "expected a target"),
        ("redirects", "/p/a: 'javascript:alert(1)'", "expected a target"),
        ("redirects", '/p/a: "/b\\nc"', "expected a target"),
        ("redirects", "/p/a: /%[src]", "expected a target"),
        ("redirects", "/p/a: /\\b.test", "expected a target"),
        ("redirects", "/p/a: //b.test", "starts with //"),
        ("redirects", "/p/a: /p/b/../a", "dot segment"),
        ("redirects", "/p/a: /b 200", "301, 302, 303, 307, 308"),
        ("redirects", "/p/a: /b/*", "end the path with /*"),
        ("redirects", "/p/a/*: https://b.test*", "a host is a DNS name"),
        ("redirects", "/p/a/*: https://*.b.test/", "one host"),
        ("redirects", "/p/a: /" + "b" * 1024, "the limit is"),
        ("redirects", "/p/a: /p/a?b", "again and again"),
        ("redirects", "/p/é: http://A.test/p/%c3%a9", "again and again"),
        ("redirects", "/p/a/*: /p/a/v2/*", "again and again"),
        ("redirects", "/p/a/*: /p/a", "again and again"),
        ("redirects", "/p/b: /p/good", "again and again"),
        ("headers", "A B: c", "the name of a header"),
        ("headers", "'%[src]': c", "the name of a header"),
        ("headers", 'A: "b\\r\\nC: d"', "one line"),
        ("headers", "content-length: 1", "break the response"),
        ("headers", "Transfer-Encoding: ''", "break the response"),
        ("headers", "Strict-Transport-Security: a", "hsts"),
        ("headers", "Set-Cookie: a=b", "sticky"),
        ("headers", "good: b", "same header as Good"),
        ("headers", "A: " + "b" * 4096, "the limit is 4096"),
        ("rate_limit", "- 100", "such as 100/s"),
        ("rate_limit", "- 0/s", "such as 100/s"),
        ("rate_limit", "- 5/d", "such as 100/s"),
        ("rate_limit", "- /p/a;b 5/m", "a path such as"),
        ("rate_limit", "- /login 5/m", "outside the route"),
        ("rate_limit", "- /p 5/m", "1/s limits the same path"),
    ],
    ids=lambda value: value[:30],
)
def test_a_bad_entry_is_refused_with_its_own_line(option: str, entry: str, message: str) -> None:
    """The entry before it is valid on its own."""
    good = {"redirects": "/p/good: /p/b", "headers": "Good: a", "rate_limit": "- 1/s"}[option]
    (problem,) = service_problems(f"x-orch:\n  routes:\n  - host: a.test/p\n    {option}:\n      {good}\n      {entry}")
    assert problem.startswith("a.yml:9:")
    assert message in problem


def test_redirects_that_end_are_accepted() -> None:
    """A target may be redirected once more, or be under the prefix that it leaves."""
    redirects = {"/a": "/b", "/b": "/b/", "/c/d/*": "/c/*", "/e/*": "https://b.test/e/*"}
    assert not invalid_route_reason(Route(host="a.test", redirects=redirects))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rate_limit=/login 5/m", "double quotes"),
        ("redirects=/a:/b 302", "double quotes"),
        ("headers=Cache-Control:no-cache,public", "double quotes"),
        ("headers=Link: b.test", "double quotes"),
        ('headers="A: b', "not closed"),
        ("headers=A", "NAME:VALUE"),
        ("headers=A:b,headers=A:c", "A twice"),
    ],
)
def test_a_value_that_lacks_its_quotes_does_not_become_another_route(text: str, message: str) -> None:
    """A space or a comma would otherwise start one."""
    with pytest.raises(ValueError, match=re.escape(message)):
        parse_routes(f"a.test,{text}")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"redirects": {"/a": "/b 308"}}, "write /a: /b"),
        ({"redirects": {"/a": "/a"}}, "again and again"),
        ({"headers": {"A": "b\n"}}, "write A: b"),
        ({"headers": {"Connection": "close"}}, "break the response"),
        ({"rate_limit": ["/a/ 1/s"]}, "write /a 1/s"),
        ({"rate_limit": ["1/s\n2/s"]}, "such as 100/s"),
        ({"redirect": "b.test", "compress": True}, "do not apply"),
    ],
)
def test_a_client_that_skips_the_parser_gets_nothing_past_the_managers(fields: dict[str, Any], message: str) -> None:
    """They demand the normal form."""
    assert message in invalid_route_reason(Route(host="a.test", **fields))


def test_the_rate_limits_of_a_host_are_limited() -> None:
    """The proxy has a copy of them for each of the host's routes."""
    routes = [{"host": f"a.test/{number}", "rate_limit": "1/s"} for number in range(65)]
    (problem,) = service_problems(f"x-orch: {{routes: {routes}}}")
    assert "65 rate limits" in problem
