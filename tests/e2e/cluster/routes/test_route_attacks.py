"""A member of a team attacks another stack's routes, on three nodes with the real HAProxy."""

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

import orch
from orch_proto.control_pb2 import ListRequest
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import ObjectKind, Route
from support.cluster.pebble import self_signed
from support.cluster.playground_driver import Result, wait_for
from support.cluster.route_lab import Lab, service
from support.cluster.web_clients import Site

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

VICTIM, OWN_CERTIFICATE, ATTACKER = "bank.example.com", "pay.example.com", "a.evil.example.com"


@dataclass(frozen=True)
class Attacker:
    """A user who may deploy stacks whose names start with ``evil``, and claim any name below example.com."""

    lab: Lab
    folder: Path

    def orch(self, *args: str) -> Result:
        env = {"XDG_CONFIG_HOME": str(self.folder), "ORCH_HOST": "eve"}
        result = self.lab.playground.orch(*args, ok=False, env=env)
        print(args[0], result.status, result.stderr.strip())  # `-s` shows the refusals
        return result

    def deploy(self, web: object, **sections: object) -> Result:
        file = self.lab.playground.file(json.dumps({"services": {"web": web}, **sections}))
        return self.orch("deploy", "--stack", "evil-two", file)

    @property
    def context(self) -> orch.Context:
        return orch.ContextStore(self.folder / "orch").load("eve")

    def add_route(self, route: Route) -> None:
        """Sends a route to the manager as it is, without the checks of a stack file."""

        def add(spec: ServiceSpec) -> None:
            spec.endpoint.routes.append(route)

        async def send() -> None:
            async with orch.connect(self.context) as cluster:
                await cluster.services.edit("evil_web", add)

        asyncio.run(send())

    def check_victim(self) -> None:
        for site in self.lab.sites(VICTIM):
            assert {site.post(path).headers["Version"] for path in ("/", "/api", "/login")} == {"bank"}


@pytest.fixture(scope="module")
def attacker(module_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Attacker]:
    """The attacker has one route. The victim has one with a certificate from pebble, and one with its own."""
    lab, playground, folder = module_lab, module_lab.playground, tmp_path_factory.mktemp("attacker")
    self_signed(folder / "chain", folder / "key", f"DNS:{OWN_CERTIFICATE}")
    (folder / "pem").write_text((folder / "chain").read_text() + (folder / "key").read_text())
    web = service(VICTIM, {"host": OWN_CERTIFICATE, "certificate": "pem"}, version="bank")
    playground.deploy("bank", json.dumps({"services": {"web": web}, "secrets": {"pem": {"file": str(folder / "pem")}}}))
    with playground.team("evil"):
        context = playground.orch("user", "create", "eve", "--team=evil", "--output=-")
        playground.orch("context", "import", "eve", "-", stdin=context.stdout, env={"XDG_CONFIG_HOME": str(folder)})
        attacker = Attacker(lab, folder)
        deploy = ("deploy", "--stack", "evil", playground.file(json.dumps({"services": {"web": service(ATTACKER)}})))
        assert "orch team update evil --domain" in attacker.orch(*deploy).stderr
        # The administrator is too generous: the domain covers the victim's hosts.
        playground.orch("team", "update", "evil", "--domain", "*.example.com")
        assert (result := attacker.orch(*deploy)).status == 0, result
        yield attacker
    lab.playground.remove_stacks()


def test_another_stacks_host_cannot_be_taken(attacker: Attacker) -> None:
    """No path, spelling, redirect or wildcard gets its requests, and the refusal does not name the other stack."""
    routes = [VICTIM, {"host": VICTIM, "path": "/login"}, {"host": VICTIM, "redirect": ATTACKER}]
    for route in routes:
        result = attacker.deploy(service(route))
        assert "belongs to another stack" in result.stderr
        assert "bank" not in result.stderr.replace(VICTIM, "")
    for host in (VICTIM.upper(), f"{VICTIM}.", f"{VICTIM}:443", f"{VICTIM}/login", "example.org"):
        assert attacker.deploy(service(host)).status != 0, host
    for host in (VICTIM, VICTIM.upper(), f"{VICTIM}.", f"{VICTIM}/login", f" {VICTIM}"):
        with pytest.raises(orch.OrchError):
            attacker.add_route(Route(host=host, path="/api", port=8080))
    assert attacker.orch("service", "create", "--name", "evil-three", "--route", VICTIM, "webapp:1").status != 0

    folder = attacker.folder
    self_signed(folder / "wild", folder / "wild.key", f"DNS:*.example.com,DNS:{VICTIM},DNS:b.evil.example.com")
    (folder / "wild").write_text((folder / "wild").read_text() + (folder / "wild.key").read_text())
    for host in ("*.example.com", "b.evil.example.com"):
        # Whether or not these are admitted, the victim keeps its requests and its certificate.
        attacker.deploy(service({"host": host, "certificate": "pem"}), secrets={"pem": {"file": str(folder / "wild")}})
        attacker.check_victim()
    attacker.orch("stack", "rm", "evil-two")


def test_no_runtime_command_can_be_injected(attacker: Attacker) -> None:
    """The manager refuses separators in every field of a route, and the proxy refuses them in a request's host."""
    for text in (";disable frontend web", "\ndisable frontend web", "\n", " x", "\\", "\0", "%[env(PATH)]", "#", ","):
        for fields in (
            {"host": f"c.evil.example.com{text}"},
            {"host": f"c{text}.evil.example.com"},
            {"host": ATTACKER, "path": f"/a{text}"},
            {"host": "c.evil.example.com", "redirect": ATTACKER + text, "port": 0},
            {"host": "c.evil.example.com", "certificate": f"evil_pem{text}"},
        ):
            with pytest.raises(orch.OrchError):
                attacker.add_route(Route(**{"port": 8080} | fields))  # type: ignore[arg-type]
    site = attacker.lab.sites(ATTACKER)[0]
    for host in (f"{VICTIM}/api", f"{ATTACKER};show info", f"{ATTACKER} {VICTIM}"):
        assert site.post(headers={"Host": host}).status == 400

    # A secret's text reaches HAProxy too, where an empty line ends the certificate and starts a command.
    folder, host = attacker.folder, "d.evil.example.com"
    self_signed(folder / "mine", folder / "mine.key", f"DNS:{host}")
    commands = "\n\ndisable frontend web\nshutdown frontend web\n\n"
    (folder / "bad").write_text(
        commands.join(["", (folder / "mine").read_text(), (folder / "mine.key").read_text(), ""])
    )
    secrets = {"bad": {"file": str(folder / "bad")}}
    if attacker.deploy(service({"host": host, "certificate": "bad"}), secrets=secrets).status == 0:
        wait_for(Site(host, site.address, folder / "mine").serial, "the attacker's certificate")
    attacker.check_victim()
    attacker.orch("stack", "rm", "evil-two")


def test_no_key_can_be_read(attacker: Attacker) -> None:
    """Keys are in no response, log or file that outlasts a reboot, and no task of the attacker can reach them."""
    playground = attacker.lab.playground
    attacker.check_victim()
    worker = playground.node_layout(2)
    files = [path for path in worker.run_dir.glob("ingress/**/*") if path.is_file()]
    keys = {path: re.findall(rb"PRIVATE KEY-----\n.{64}\n(.{20})", path.read_bytes()) for path in files}
    fragments = [fragment for found in keys.values() for fragment in found]
    assert len(fragments) >= 3
    assert all(path.stat().st_mode & 0o007 == 0 for path, found in keys.items() if found)

    async def list_everything() -> list[bytes]:
        found = []
        async with orch.connect_control(attacker.context) as control:
            for kind in ObjectKind.values():
                with suppress(grpc.RpcError):
                    found.append((await control.List(ListRequest(kind=kind))).SerializeToString())
        return found

    seen = asyncio.run(list_everything())
    assert any(ATTACKER.encode() in response for response in seen)
    assert not any(VICTIM.encode() in response for response in seen)
    for command in ("route ls", "status", "events --all --no-follow", "secret inspect bank_pem", "stack inspect bank"):
        result = attacker.orch(*command.split())
        assert VICTIM not in result.stdout, command
        seen += [(result.stdout + result.stderr).encode(), playground.orch(*command.split(), ok=False).stdout.encode()]
    seen += [node.log_file.read_bytes() for node in playground.nodes]
    seen += [path.read_bytes() for path in worker.state_dir.rglob("*") if path.is_file()]
    assert not [text for text in seen if b"PRIVATE KEY" in text and VICTIM.encode() in text]
    assert not [text for text in seen if any(fragment in text for fragment in fragments)]

    assert attacker.orch("backup", "save", str(attacker.folder / "backup")).status != 0
    stolen = {"pem": {"external": True, "name": "bank_pem"}}
    assert attacker.deploy(service({"host": "e.evil.example.com", "certificate": "pem"}), secrets=stolen).status != 0
    (secret,) = (item.secret for item in playground.objects(ObjectKind.OBJECT_KIND_SECRET) if "bank_pem" in str(item))
    with pytest.raises(orch.OrchError):
        attacker.add_route(
            Route(host="e.evil.example.com", port=8080, certificate="bank_pem", certificate_id=secret.id)
        )
    for escape in ({"volumes": [f"{worker.run_dir}:/node:ro"]}, {"pid": "host"}, {"network_mode": "host"}):
        assert attacker.deploy({"image": "webapp:1"} | escape).status != 0, escape
