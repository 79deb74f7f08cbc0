"""A protected host is closed at every moment of its life. test_upgrade.py adds a node of the last release."""

import json
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from orch_proto import defaults
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED
from support.agent.access_harness import basic
from support.cluster.playground_driver import Playground, Result, unique_subnet, wait_for
from support.cluster.route_lab import Lab, route_lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.strangers import knocking, status_of
from support.cluster.web_clients import Site
from support.docker.clients import DockerCli

pytestmark = pytest.mark.timeout(300)

HOST = "closed.example.com"


@pytest.mark.guarantee("access rules fail closed")
@pytest.mark.slow
def test_a_stranger_never_gets_a_page(lab: Lab) -> None:
    """Not during the first deploy, a change of access rules, a rollback, a reload, a killed proxy or a removal."""
    playground = lab.playground
    sites = [Site(HOST, str(node.address), lab.pebble.root) for node in playground.nodes]

    def deploy(password: str, **rules: object) -> None:
        services = {"web": service({"host": HOST, **rules}), "api": service(f"{HOST}/api")}
        secrets = {"users": {"file": playground.file(f"ann:{password}\n")}}
        playground.deploy("closed", json.dumps({"services": services, "secrets": secrets}), limit_s=150)

    def statuses(password: str) -> set[int]:
        return {site.post("/api", headers=basic(f"ann:{password}")).status for site in sites}

    with knocking(sites[1:2], ("/", "/api")) as knocks:
        deploy("first", allow_ips=["192.0.2.0/24"])
        knocks.wait_for(403)
        tasks = {task.id for task in playground.running()}

        # A deploy ends only when every node has the change.
        deploy("first", basic_auth="users")
        assert statuses("first") == {200}
        deploy("second", basic_auth="users")
        assert (statuses("first"), statuses("second")) == ({401}, {200})
        assert f"{HOST} keeps its latest" in playground.orch("stack", "rollback", "closed", "--to=1").stderr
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

        assert f"add the route {HOST}" in playground.orch("service", "rm", "closed_web").stderr
        knocks.wait_for(401)
        wait_for(lambda: statuses("second") == {200}, "the remaining path")
        playground.orch("stack", "rm", "closed")
    print(list(knocks.values()))


@pytest.mark.long
def test_access_rules_outlast_dockers_commands_and_a_restore(tmp_path: Path, busybox: str) -> None:
    """An open wildcard would serve the host at any moment at which it had no protected route."""
    playground = Playground(f"access-{os.getpid()}", unique_subnet(5), tmp_path, managers=1, workers=0)
    docker, host, backup = DockerCli(playground), "admin.shop.localhost", str(tmp_path / "backup")

    def deploy(version: int, options: str | None) -> Result:
        routes = {"web": "*.shop.localhost"} | ({} if options is None else {"admin": host + options})
        services = {name: service(version=version if name == "admin" else 1) for name in routes}
        for name, each in services.items():
            del each["x-orch"]
            each["deploy"]["labels"] = {"orch.routes": routes[name]}
        file = playground.file(json.dumps({"services": services}))
        result = docker("stack", "deploy", "--prune", "--detach", "-c", file, "shop")
        wait_for(has_succeeded, "the release", 60)
        return result

    def has_succeeded() -> bool:
        return all(each.rollout.phase == ROLLOUT_PHASE_SUCCEEDED for each in playground.services().values())

    def admitted() -> set[str]:
        with suppress(OSError):
            return {word for word in ("first", "second") if site.post(headers=basic(f"ann:{word}")).status == 200}
        return set()

    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        with route_lab(playground) as lab:
            for word in ("first", "second"):
                docker("secret", "create", word, "-", stdin=f"ann:{word}")
            deploy(1, ",basic_auth=first")
            site = Site(host, str(playground.node.address), lab.local_root())
            wait_for(lambda: admitted() == {"first"}, "the access rules")
            with knocking([site]) as knocks:
                for command in (("rollback",), ("update", "--rollback")):
                    deploy(2, ",basic_auth=second")
                    docker("service", *command, "--detach", "shop_admin")
                    wait_for(has_succeeded, "the rollback", 60)
                    result = docker("service", "update", "--detach", "--label-add", f"by={command[0]}", "shop_admin")
                    assert f"{host} has access rules that differ" in result.stderr
                    wait_for(lambda: admitted() == {"second"}, "the present password")
                deploy(2, None)
                assert f"{host} keeps" in lab.deploy("shop", web=service("*.shop.localhost")).stderr
                assert admitted() == {"second"}
                assert site.serial() == replace(site, host="ann.shop.localhost").serial()
                assert host in playground.orch("route", "ls").stdout
                playground.orch("backup", "save", backup)
                playground.orch("cluster", "leave", "--force")
                playground.orch("cluster", "restore", backup)
                wait_for(lambda: admitted() == {"second"}, "the restored access rules", 90)
                knocks.wait_for(401)
            lab.deploy("shop", web=service("*.shop.localhost", host))
            assert status_of(site) == 200
