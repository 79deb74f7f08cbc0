"""The options of a route take effect on every node, from a stack file, a flag and a label of Docker's client."""

import json
from functools import partial

import pytest

from orch_proto import defaults
from support.agent.access_harness import basic
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.route_lab import Lab
from support.cluster.web_clients import Site
from support.docker.clients import DockerCli
from support.docs.stand_ins import program_layer

pytestmark = [pytest.mark.local_ca, pytest.mark.guarantee("HTTPS is automatic")]

#: Port 8080 speaks only HTTP/2. Port 8081 is a forward-auth service.
SERVER = """
global
  maxconn 100
defaults
  mode http
  timeout client 1m
frontend site
  bind :8080 proto h2
  # HAProxy 2.6 skips its rules for a response if the task resets the stream while the request's body is on its way.
  option http-buffer-request
  http-request return content-type text/plain lf-string %[hostname]
frontend forward_auth
  bind :8081
  http-request return status 200 if { query group=a%2Cb } { req.cook(session) good }
  http-request return status 418
"""
FORWARD_AUTH = "sso.example.com/verify?group=a%2Cb"
USER = "ann:open:sesame"
PASSWORD = basic(USER)
SIGNED_IN = PASSWORD | {"Cookie": "session=good"}
STRANGERS = "203.0.113.0/24"
WAYS = ("file", "flag", "label")


def declare(playground: Playground, *allowed: str) -> None:
    """Creates or updates one service in each of `WAYS`."""
    options = {"port": 8080, "basic_auth": "route_users", "forward_auth": FORWARD_AUTH, "public_paths": "/hooks"}
    options |= {"sticky": "true", "protocol": "h2c", "hsts": "30d"}
    options |= {"compress": "true", "rate_limit": "1000/s"}
    line = ",".join([*(f"{key}={value}" for key, value in options.items()), *(f"allow_ips={each}" for each in allowed)])
    line += ',redirects="/old/*: /new/* 302",headers="Cache-Control: no-cache, public"'
    route = {"host": "file.example.com", "allow_ips": allowed, **options}
    route |= {"redirects": {"/old/*": "/new/* 302"}, "headers": {"Cache-Control": "no-cache, public"}}
    services = {
        "web": {"image": "h2c:1", "deploy": {"replicas": 2}, "x-orch": {"routes": [route]}},
        "sso": {"image": "h2c:1", "x-orch": {"routes": [{"host": "sso.example.com", "port": 8081}]}},
    }
    playground.deploy(
        "file", json.dumps({"services": services, "secrets": {"route_users": {"external": True}}}), "--detach"
    )
    flag = f"flag.example.com,{line}"
    if "flag_web" in playground.services():
        playground.orch("service", "update", "--detach", "--route-add", flag, "flag_web")
    else:
        playground.orch("service", "create", "--detach", "--name=flag_web", "--replicas=2", "--route", flag, "h2c:1")
    web = {"image": "h2c:1", "deploy": {"replicas": 2, "labels": {"orch.routes": f"label.example.com,{line}"}}}
    text = json.dumps({"version": "3.9", "services": {"web": web}})
    DockerCli(playground)("stack", "deploy", "--resolve-image=never", "-c", "-", "label", stdin=text)


def reaches_both_tasks(site: Site) -> bool:
    responses = [site.post(headers=SIGNED_IN) for _ in range(10)]
    return len({each.body for each in responses if each.status == 200}) == 2


def check_options(sites: list[Site]) -> None:
    for site in sites:
        wait_for(partial(reaches_both_tasks, site), f"both tasks of {site.host}", 60)
    first = sites[0].post(headers=SIGNED_IN)
    assert first.headers["Strict-Transport-Security"] == "max-age=2592000"
    returning = PASSWORD | {"Cookie": f"session=good; {first.headers['Set-Cookie'].partition(';')[0]}"}
    for site in sites:
        assert site.post(headers={"Cookie": "session=good"}).status == 401
        assert site.post(headers=PASSWORD).status == 418
        assert site.post("/hooks/push").status == 200
        assert site.post("/old/a", headers=SIGNED_IN).headers["Location"] == "/new/a"
        headers = site.post(headers=returning).headers
        assert (headers["Cache-Control"], headers["Vary"]) == ("no-cache, public", "Accept-Encoding")
        assert {site.post(headers=returning).body for _ in range(6)} == {first.body}


@pytest.mark.slow
def test_each_option_works_in_a_file_a_flag_and_a_label(lab: Lab) -> None:
    """All are set at once, so they also work together."""
    playground = lab.playground
    image = playground.folder / "h2c"
    image.mkdir()
    # A newer HAProxy on PATH has a loader of its own, which the layer would lack.
    (image / "root.tar").write_bytes(program_layer({"server": "/usr/sbin/haproxy"}))
    (image / "config").write_text(SERVER)
    (image / "Dockerfile").write_text(
        'FROM scratch\nADD root.tar config /\nSTOPSIGNAL SIGKILL\nCMD ["/bin/server", "-f", "/config"]\n'
    )
    playground.orch("image", "build", "--tag", "h2c:1", str(image))
    playground.orch("secret", "create", "route_users", "-", stdin=f"{USER}\r\n")
    try:
        declare(playground, STRANGERS, str(playground.layout.gateway))
        for way in WAYS:
            check_options(lab.sites(f"{way}.example.com"))
        listed = playground.orch("route", "ls").stdout
        summary = "port 8080 (allow_ips, basic_auth, forward_auth, public_paths, sticky, h2c, hsts, redirects, "
        summary += "headers, compress, rate_limit)"
        assert listed.count(summary) == len(WAYS)
        assert STRANGERS in playground.orch("service", "inspect", "--pretty", "label_web").stdout

        site = lab.sites("file.example.com")[0]
        statuses = {site.post(headers=basic("ann:guess")).status for _ in range(defaults.PASSWORD_FLOOD_REQUESTS)}
        assert (statuses, site.post(headers=SIGNED_IN).status) == ({401, 429}, 200)
        flood = "file_web gets a flood of wrong passwords for file.example.com"
        wait_for(lambda: flood in playground.orch("status", ok=False).stdout, "the report of the flood")

        declare(playground, STRANGERS)
        sites = [site for way in WAYS for site in lab.sites(f"{way}.example.com")]
        wait_for(lambda: all(site.post(headers=SIGNED_IN).status == 403 for site in sites), "the address to be denied")
    finally:
        playground.orch("service", "rm", "flag_web", ok=False)
        lab.playground.remove_stacks()
        wait_for(lambda: playground.orch("secret", "rm", "route_users", ok=False).status == 0, "the secret's removal")
