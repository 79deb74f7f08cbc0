"""Certificates through DNS-01 and with an external account, from pebble and BIND."""

import os
import re
import secrets
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib import metadata
from pathlib import Path

import pytest

from orch_model.x_orch_settings import SETTINGS
from support.cluster.name_servers import NameServers, as_host_resolver, running_name_servers
from support.cluster.playground_driver import Playground, Result, unique_subnet, wait_for
from support.cluster.route_lab import Lab, route_lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground

EAB_KEY = secrets.token_urlsafe(32)
FOREIGN = {"of-another-client"}
LAG_S = 30


@contextmanager
def dns_lab(folder: Path, busybox: str, *, is_large: bool = False) -> Iterator[tuple[Lab, NameServers]]:
    """A new cluster whose CA requires an external account. A large one has a secondary, which the CA asks."""
    managers, workers, name_servers, lifetime_s = (3, 1, 2, 210) if is_large else (1, 0, 1, 7200)
    playground = Playground(f"wild-{os.getpid()}", unique_subnet(5), folder, managers=managers, workers=workers)
    with (
        running_playground(playground),
        running_name_servers(playground, name_servers) as servers,
        as_host_resolver(playground, servers),
    ):
        build_test_image(playground, Path(busybox))
        with route_lab(playground, lifetime_s, resolver=servers.addresses[-1], eab_key=EAB_KEY) as lab:
            yield lab, servers


def bind_account(lab: Lab, key: str = EAB_KEY) -> None:
    lab.playground.orch("cluster", "update", "--acme-eab-id", "tests", "--acme-eab-key-file", "-", stdin=f"{key}\n")


def set_zone(lab: Lab, variables: str, zone: str = "example.com", provider: str = "ddns", *, ok: bool = True) -> Result:
    verb = "update" if zone in lab.playground.orch("dns-zone", "ls", "-q").stdout.split() else "create"
    return lab.playground.orch(
        "dns-zone", verb, zone, "--provider", provider, "--env-file", "-", stdin=variables, ok=ok
    )


def wait_for_error(lab: Lab, text: str) -> None:
    def is_reported() -> bool:
        return any(text in each.error for item in lab.playground.services().values() for each in item.certificates)

    wait_for(is_reported, f"the error {text!r}", 120)


@contextmanager
def split_horizon(trio: Playground, name_servers: int = 1) -> Iterator[tuple[Lab, NameServers]]:
    """Gives the shared cluster an external account, and a zone that its own resolver does not see."""
    with (
        running_name_servers(trio, name_servers) as servers,
        route_lab(trio, resolver=servers.addresses[-1], eab_key=EAB_KEY) as lab,
    ):
        options = ("--provider=ddns", "--env-file=-", f"--resolver={servers.addresses[0]}")
        trio.orch("dns-zone", "create", "example.com", *options, stdin=servers.variables())
        try:
            bind_account(lab)
            yield lab, servers
            wait_for(lambda: servers.challenges("example.com") == FOREIGN, "the records to be deleted", 60)
        finally:
            lab.playground.remove_stacks()
            trio.orch("dns-zone", "rm", "--force", "example.com")
            trio.orch("cluster", "update", "--acme-eab-id", "")


@pytest.mark.guarantee("HTTPS is automatic")
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_wildcard_and_its_apex_are_issued(trio: Playground) -> None:
    """They share the name of their records with each other, and with a record that must stay."""
    with split_horizon(trio) as (lab, _):
        lab.deploy("shop", web=service("*.example.com", "example.com"))
        for host in ("ann.example.com", "example.com"):
            assert lab.sites(host)[0].post().status == 200


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_deploy_names_the_server_that_it_waits_for(trio: Playground) -> None:
    reason = "ns1.example.com does not have the TXT record _acme-challenge.example.com"
    with split_horizon(trio, name_servers=2) as (lab, servers):
        lab.deploy("shop", "-d", web=service("*.example.com"))
        wait_for(lambda: reason in trio.orch("route", "ls", "--no-trunc").stdout, "the reason for the delay", 120)
        assert reason in lab.deploy("shop", "--timeout=5s", web=service("*.example.com"), ok=False).stderr
        servers.catch_up()
        lab.sites("ann.example.com")


@pytest.mark.long
def test_the_managers_refusal_of_a_route_has_its_line(tmp_path: Path, busybox: str) -> None:
    """It survives forwarding to the leader, and a label has one too."""
    start = "services:\n  web:\n    image: test:1\n    expose: [80]\n"
    routes = "    x-orch:\n      routes:\n        - shop.test\n        - '*.example.org/api'\n"
    label = f"    deploy:\n      labels: {{{SETTINGS['routes'].label}: '*.example.org'}}\n"
    file = tmp_path / "refused.yml"
    playground = Playground(f"lines-{os.getpid()}", unique_subnet(5), tmp_path, managers=2)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("cluster", "update", "--acme-directory=https://192.0.2.1/unused")
        for node, command, text, line in ((1, "deploy", routes, 8), (2, "plan", routes, 8), (2, "deploy", label, 6)):
            file.write_text(start + text)
            refused = playground.orch("stack", command, "-c", str(file), "shop", node=node, ok=False)
            assert f"refused.yml:{line}: service shop_web" in refused.stderr


class Echo(BaseHTTPRequestHandler):
    """A provider's API that repeats the token in its refusal."""

    def do_GET(self) -> None:
        self.send_error(403, self.headers["X-API-Key"])


def check_refusals(lab: Lab, servers: NameServers) -> None:
    with_extras = max(metadata.metadata("dns-lexicon").get_all("Provides-Extra", [""]))
    with HTTPServer((str(lab.playground.layout.gateway), 0), Echo) as api:
        threading.Thread(target=api.handle_request, daemon=True).start()
        url = f"http://{lab.playground.layout.gateway}:{api.server_port}"
        for provider, variables, reason in (
            ("powerdns", f"AUTH_TOKEN=hunter2\nPDNS_SERVER={url}", "it answered with HTTP 403"),
            ("nobody", "", "no provider named nobody"),
            ("auto", "", "does not support"),
            (with_extras, "", "needs more packages"),
            ("ddns", "hunter2", "ddns takes AUTH_TOKEN, DDNS_SERVER"),
            ("ddns", "AUTH_TOKEN=hunter2", "ALGORITHM:KEY_NAME:SECRET"),
            ("ddns", servers.variables("unknown"), "it rejects the credentials"),
        ):
            refused = set_zone(lab, variables, provider=provider, ok=False).stderr
            assert reason in refused
            assert "hunter2" not in refused.lower()
    assert "cannot find example.org" in set_zone(lab, servers.variables(), "example.org", ok=False).stderr
    assert not lab.playground.orch("dns-zone", "ls", "-q").stdout


@pytest.mark.long
@pytest.mark.timeout(900)
def test_each_mistake_is_explained_and_its_correction_applies_at_once(tmp_path: Path, busybox: str) -> None:
    with dns_lab(tmp_path, busybox) as (lab, servers):
        check_refusals(lab, servers)
        refused = lab.deploy("shop", web=service("*.example.com"), ok=False)
        assert re.search(r":1: service shop_web.*orch dns-zone create example.com", refused.stderr, re.DOTALL)
        set_zone(lab, servers.variables("reader"))
        refused = lab.deploy("shop", web=service("private.example.com"), ok=False)
        assert "requires an external account binding" in refused.stderr
        bind_account(lab, "x" * 43)
        wait_for_error(lab, "rejects the external account binding")
        bind_account(lab)
        wait_for_error(lab, "answered the update with REFUSED")
        set_zone(lab, servers.variables())
        lab.sites("private.example.com")
        assert lab.pebble.validations("private.example.com") == 1

        resolver = f"--resolver={servers.addresses[0]}"
        lab.playground.orch("dns-zone", "create", "_acme-challenge.alias.example.com", "--provider=cname", resolver)
        assert servers.addresses[0] in lab.playground.orch("dns-zone", "ls").stdout
        lab.deploy("more", "-d", web=service("*.alias.example.com", "outside.example.com", "delegated.example.com"))
        wait_for_error(lab, "leads to _acme-challenge.example.net, which is in no zone")
        wait_for_error(lab, "delegated.example.com is a zone of its own")
        lab.sites("ann.alias.example.com")

        lab.playground.orch("backup", "save", str(tmp_path / "backup"))
        lab.playground.orch("cluster", "leave", "--force")
        lab.playground.orch("cluster", "restore", str(tmp_path / "backup"))
        assert "ACME key ID" in lab.playground.orch("cluster", "info").stdout
        lab.deploy("restored", "-d", web=service({"host": "*.restored.example.com", "redirect": "private.example.com"}))
        lab.sites("ann.restored.example.com")
        assert "--force" in lab.playground.orch("dns-zone", "rm", "example.com", ok=False).stderr
        lab.playground.orch("dns-zone", "rm", "--force", "example.com")


def check_nowhere(playground: Playground, *credentials: str) -> None:
    commands = ("dns-zone ls", "route ls --no-trunc", "cluster info --format json", "status", "doctor")
    shown = [playground.orch(*words.split(), ok=False).stdout for words in commands]
    shown += (playground.orch("events", "--since=1h", "--until=0s", kind).stdout for kind in ("--all", "--audit"))
    socket = playground.node.docker_socket
    shown.append(subprocess.check_output(["curl", "-sf", "--unix-socket", socket, "http://node/swarm"], text=True))
    assert all(shown), shown
    data = [text.encode() for text in shown]
    for node in playground.nodes:
        for path in (node.log_file, *node.state_dir.rglob("*")):
            with suppress(OSError):
                if not path.is_symlink() and path.is_file() and path.stat().st_size < 20 << 20:
                    data.append(path.read_bytes())
    memory = memory_of(playground.process("orchd", len(playground.nodes)).pid)
    assert b"*.shops.example.com" in memory
    assert not [each for each in credentials for found in (*data, memory) if each.encode() in found]


def memory_of(pid: int) -> bytes:
    parts = []
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            span, access = line.split()[:2]
            start, end = (int(each, 16) for each in span.split("-"))
            if access.startswith("rw"):
                with suppress(OSError):
                    parts.append(os.pread(memory.fileno(), end - start, start).strip(b"\0"))
    return b"".join(parts)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_wildcard_is_renewed_despite_a_slow_name_server_and_a_killed_leader(tmp_path: Path, busybox: str) -> None:
    """Port 80 is closed. No validation fails, no record stays, and the credentials are in no output or worker."""
    name = "shops.example.com"
    with dns_lab(tmp_path, busybox, is_large=True) as (lab, servers):
        playground = lab.playground
        closed = "table inet closed { chain input { type filter hook input priority -10; tcp dport 80 drop; }; }"
        for node in range(1, len(playground.nodes) + 1):
            playground.run_on(node, "nft", closed)

        def lag(known: set[str]) -> None:
            wait_for(lambda: servers.challenges(name) - known, "a new record", 240)
            time.sleep(LAG_S)
            servers.catch_up()

        bind_account(lab)
        set_zone(lab, servers.variables())
        lab.deploy("shop", "-d", web=service(f"*.{name}"))
        abandoned = wait_for(lambda: servers.challenges(name), "the first record", 120)
        playground.kill("manager", playground.leader())
        lag(abandoned)
        sites = lab.sites(f"ann.{name}")
        first = sites[0].serial()
        wait_for(lambda: not servers.challenges(name), "the records of both leaders to be deleted", 60)
        check_nowhere(playground, servers.secret, EAB_KEY)

        playground.kill("manager", playground.leader())
        lag(set())
        wait_for(lambda: all(site.serial() not in ("", first) for site in sites), "the renewed certificate", 120)
        assert {site.post().status for site in sites} == {200}
        assert (lab.pebble.validations(name), lab.pebble.issued()) == (2, 2)
