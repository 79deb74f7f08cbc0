"""`orch route`, and the deploy's wait for routes."""

# ruff: noqa: N802 - the names are gRPC's

import asyncio
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import orch as client
from orch_cli.output.routes import url_lines
from orch_model.ingress.listing import service_routes
from orch_proto import control_pb2 as control
from orch_proto import objects_pb2 as objects
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NODE
from orch_support.clock import now_unix_ms
from support.cli.fake_control import CliResult, FakeControl, orch, serving

DAY_MS = 86_400_000
STACK = """\
services:
  web:
    image: web:1
    deploy: {replicas: 0}
    x-orch: {routes: [{host: shop.example.com, port: 80}, {host: www.example.com, redirect: shop.example.com}]}
"""


def certificate(**fields: Any) -> objects.CertificateStatus:
    valid = {"source": objects.CERTIFICATE_SOURCE_ACME, "not_after_unix_ms": now_unix_ms() + 12 * DAY_MS + 60_000}
    return objects.CertificateStatus(**{"issuer": "Test CA", **valid, **fields})


@dataclass
class Manager(FakeControl):
    """Moves on to the next certificate with each read of the cluster, and to the next answer with each node call."""

    certificates: list[objects.CertificateStatus] = field(default_factory=lambda: [certificate()])
    answers: list[bool] = field(default_factory=lambda: [True])
    root: bytes = b""

    async def Get(self, request: Any, context: Any) -> Any:
        if request.kind != OBJECT_KIND_CLUSTER:
            return await super().Get(request, context)
        self.objects[OBJECT_KIND_NODE]["node1"].status.state = objects.NODE_STATE_READY
        status = self.certificates.pop(0) if len(self.certificates) > 1 else self.certificates[0]
        for service in self.services():
            del service.certificates[:]
            for route in service.spec.endpoint.routes:
                service.certificates.add(host=route.host).MergeFrom(status)
        return control.GetResponse(object=objects.Object(cluster=objects.Cluster(local_ca_pem=self.root)))

    async def CallNodes(self, request: Any, context: Any) -> Any:
        if not request.call.HasField("routes_served"):
            return await super().CallNodes(request, context)
        result = NodeCallResult(routes_served=self.answers.pop(0) if len(self.answers) > 1 else self.answers[0])
        return control.CallNodesResponse(answers=[control.NodeResponse(node_id="node1", result=result)])


def run(folder: Path, manager: Manager, *commands: str) -> list[CliResult]:
    (folder / "shop.yml").write_text(STACK)

    async def main() -> list[CliResult]:
        async with serving(folder, manager) as host:
            lines = [each.replace("deploy", f"deploy --stack shop {folder}/shop.yml") for each in commands]
            return [await orch("--host", host, *line.split()) for line in lines]

    return asyncio.run(main())


def test_a_deploy_waits_for_the_order_and_then_for_the_nodes(tmp_path: Path) -> None:
    """Neither the provisional certificate nor a stored one that a node lacks ends the wait."""
    manager = Manager(
        certificates=[*[certificate(is_provisional=True)] * 2, certificate()], answers=[False, False, True]
    )
    (result,) = run(tmp_path, manager, "deploy")
    assert (result.status, len(manager.certificates), manager.answers) == (0, 1, [True])
    assert result.out.splitlines()[-2:] == [
        "web: https://shop.example.com",
        "web: https://www.example.com redirects to shop.example.com",
    ]


def test_a_failed_order_fails_the_deploy_but_is_not_rolled_back(tmp_path: Path) -> None:
    """The message has the reason and the next attempt, and no URL is promised."""
    failed = certificate(is_provisional=True, error="port 80 is closed", next_attempt_unix_ms=now_unix_ms() + 930_000)
    (result,) = run(tmp_path, Manager(certificates=[failed]), "deploy --atomic")
    assert result.status == 1
    assert "no certificate for shop.example.com: port 80 is closed; next attempt in 15 minutes" in result.err
    assert "https://" not in result.out
    assert "rolled back" not in result.err


def test_only_the_deploy_that_accepts_the_terms_names_them(tmp_path: Path) -> None:
    """The status keeps the address until the next order."""
    for accepted_ms, count in ((now_unix_ms() + DAY_MS, 1), (now_unix_ms() - DAY_MS, 0)):
        manager = Manager(certificates=[certificate(terms_url="https://ca.test/terms", terms_unix_ms=accepted_ms)])
        assert run(tmp_path, manager, "deploy")[0].err.count("https://ca.test/terms") == count


def test_the_certificate_of_a_replaced_secret_does_not_count() -> None:
    """Just after a deploy, the service still has the status of the previous certificate."""
    service = objects.Service(certificates=[certificate(host="a.test", certificate_id="old")])
    route = service.spec.endpoint.routes.add(host="a.test")
    for route.certificate_id in ("old", "new", ""):
        assert service_routes([service])[0].has_certificate == (route.certificate_id == "old")


def test_a_failed_renewal_is_a_warning(tmp_path: Path) -> None:
    """``--quiet`` omits the URLs, but not the warning."""
    (result,) = run(tmp_path, Manager(certificates=[certificate(error="the CA is down")]), "deploy --quiet")
    assert result.status == 0
    assert "warning: shop_web cannot renew shop.example.com (expires in 12 days): the CA is down" in result.err
    assert "https://" not in result.out


def test_the_wait_has_a_limit_and_can_be_skipped(tmp_path: Path) -> None:
    """The message names the node that does not confirm."""
    (detached,) = run(tmp_path, Manager(answers=[False]), "deploy --detach")
    (limited,) = run(tmp_path, Manager(answers=[False]), "deploy --timeout 2s")
    assert (detached.status, limited.status) == (0, 2)
    assert "the proxy on n1" in limited.err


def test_routes_are_listed_like_other_objects(tmp_path: Path) -> None:
    """Only the table shortens errors."""
    manager = Manager(certificates=[certificate(error="x" * 100)])
    commands = ("route ls", "route ls -q", "route ls --format json -f host=WWW.example.com")
    _, table, quiet, document = run(tmp_path, manager, "deploy", *commands)
    row = " ".join(table.out.splitlines()[1].split())
    assert row == f"shop.example.com shop_web port 80 0/0 Test CA in 12 days {'x' * 59}…"
    assert quiet.out.split() == ["shop.example.com", "www.example.com"]
    assert {"Target": "redirect to shop.example.com", "Error": "x" * 100}.items() <= json.loads(document.out).items()


def test_the_root_is_printed_once_there_is_one(tmp_path: Path) -> None:
    """Before that, the error says how to get one."""
    (missing,) = run(tmp_path, Manager(), "route ca")
    assert (missing.status, missing.out) == (1, "")
    assert "first route" in missing.err
    assert run(tmp_path, Manager(root=b"PEM\n"), "route ca")[0].out == "PEM\n"


def test_the_example_names_a_node_only_if_the_host_does_not_lead_to_the_playground() -> None:
    """Only names below localhost reach the forwarded ports."""

    def example(host: str, *, is_playground: bool = True, is_forwarded: bool = False) -> str:
        service = objects.Service(certificates=[certificate(host=host, source=objects.CERTIFICATE_SOURCE_LOCAL)])
        service.spec.endpoint.routes.add(host=host)
        report = client.RouteReport(service_routes([service]), (), [objects.Node(status={"address": "192.0.2.1"})])
        *_, last = url_lines(report, "", is_playground=is_playground, is_forwarded=is_forwarded)
        return last.partition("orch route ca > root.crt && curl --cacert root.crt ")[2]

    assert example("a.localhost", is_forwarded=True) == "https://a.localhost"
    assert example("a.localhost") == "--resolve a.localhost:443:192.0.2.1 https://a.localhost"
    assert example("a.test", is_forwarded=True) == "--resolve a.test:443:192.0.2.1 https://a.test"
    assert example("a.test", is_playground=False) == "https://a.test"
