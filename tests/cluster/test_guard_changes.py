"""A guarded host is closed at every moment of its life. test_upgrade.py adds a node of the last release."""

from __future__ import annotations

import base64
import json

import pytest

from cluster.playground_driver import wait_for
from cluster.route_lab import Lab, service
from cluster.strangers import knocking
from cluster.web_clients import Site
from orch_proto import defaults

pytestmark = [pytest.mark.promise, pytest.mark.timeout(300)]

HOST = "closed.example.com"


def test_a_stranger_never_gets_a_page(lab: Lab) -> None:
    """Not during the first deploy, a change of guard, a rollback, a reload, a killed proxy or a removal."""
    playground = lab.playground
    sites = [Site(HOST, str(node.address), lab.pebble.root) for node in playground.nodes]

    def deploy(password: str, **guard: object) -> None:
        services = {"web": service({"host": HOST, **guard}), "api": service(f"{HOST}/api")}
        secrets = {"users": {"file": playground.file(f"ann:{password}\n")}}
        playground.deploy("closed", json.dumps({"services": services, "secrets": secrets}), limit_s=150)

    def statuses(password: str) -> set[int]:
        headers = {"Authorization": f"Basic {base64.b64encode(f'ann:{password}'.encode()).decode()}"}
        return {site.post("/api", headers=headers).status for site in sites}

    with knocking(sites[1:2], ("/", "/api")) as knocks:
        deploy("first", allow=["192.0.2.0/24"])
        knocks.wait_for(403)
        tasks = {task.id for task in playground.running()}

        # A deploy ends only when every node has the change.
        deploy("first", passwords="users")
        assert statuses("first") == {200}
        deploy("second", passwords="users")
        assert (statuses("first"), statuses("second")) == ({401}, {200})
        assert "keeps its present guard" in playground.orch("stack", "rollback", "closed", "--to=1").stderr
        assert (statuses("first"), statuses("second")) == ({401}, {200})
        assert {task.id for task in playground.running()} == tasks

        before = set(lab.haproxies(2))
        paths = [f"many.localhost/{number}" for number in range(defaults.SERVICE_ROUTES)]
        lab.deploy("many", "--detach", web=service(*paths, replicas=0))
        wait_for(lambda: set(lab.haproxies(2)) - before, "a reload that makes room for more routes", 60)
        knocks.wait_for(401)

        killed = set(lab.haproxies(2))
        for process in killed:
            process.kill()
        wait_for(lambda: lab.haproxies(2) and killed.isdisjoint(lab.haproxies(2)), "a new HAProxy", 60)
        knocks.wait_for(401)

        assert "keeps its guard" in playground.orch("service", "rm", "closed_web").stderr
        knocks.wait_for(401)
        wait_for(lambda: statuses("second") == {200}, "the remaining path")
        playground.orch("stack", "rm", "closed")
    print(list(knocks.values()))
