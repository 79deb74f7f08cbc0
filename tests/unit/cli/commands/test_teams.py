"""``orch team``, where owners appear, and the commands that teams have replaced."""

import json
import re
from pathlib import Path
from typing import Any

from orch_proto.control_pb2 import ListTeamsResponse, TeamChange, TeamSummary
from orch_proto.objects_pb2 import Stack
from orch_proto.specs_pb2 import PortRange, Team
from orch_proto.types_pb2 import OBJECT_KIND_STACK, Annotations
from support.cli.fake_control import FakeControl
from support.cli.running import run

SHOP = Team(
    name="shop",
    privileges=["bind:/srv/shop", "bind-ro:/etc", "docker-api:deploy", "gpus", "host-network"],
    domains=["*.shop.example.com"],
    ports=[PortRange(first=8000, last=8099)],
    networks=["proxy"],
    tasks=0,
    memory_bytes=2**33,
    constraints=["node.role==worker"],
    userns=True,
    reserved_names=["shop-vpn_*"],
    reserved_images=["shop_vpn"],
)


class WithTeams(FakeControl):
    """Has the team `SHOP`, and a team without settings."""

    stored = Team()

    async def ListTeams(self, _request: Any, _context: Any) -> Any:  # noqa: N802
        shop = TeamSummary(team=SHOP, members=["dave"], stacks=["shop-eu"])
        return ListTeamsResponse(teams=[TeamSummary(team=Team(name="blog")), shop])

    async def SetTeam(self, request: Any, _context: Any) -> Any:  # noqa: N802
        self.stored = request.team
        return TeamChange()


def test_inspect_shows_every_setting_on_one_screen(tmp_path: Path) -> None:
    """Only what crosses the team's boundary is marked."""
    assert {field.name for field, _ in SHOP.ListFields()} == {*Team.DESCRIPTOR.fields_by_name} - {
        "former_prefix",
        "name_reused_at_unix_ms",
    }
    text = run(tmp_path, WithTeams(), "team", "inspect", "shop").out
    settings = (*SHOP.domains, *SHOP.networks, *SHOP.constraints, *SHOP.reserved_names, *SHOP.reserved_images)
    for shown in (*settings, "dave", "shop-eu", "/srv/shop", "gpus", "read or deploy", "8000-8099", "0 of 0", "of 8"):
        assert shown in text
    assert re.findall(r"(\S+)(?: \(read-only\))? \(unsafe\)", text) == ["/etc", "host-network"]
    assert len(text.splitlines()) <= 24
    assert max(map(len, text.splitlines())) <= 80
    assert "unsafe" not in run(tmp_path, WithTeams(), "team", "inspect", "blog").out


def test_inspect_has_fields_for_scripts(tmp_path: Path) -> None:
    """A quota of zero differs from none, and a missing team does not hide the others."""
    result = run(tmp_path, WithTeams(), "team", "inspect", "--format=json", "blog", "gone", "shop")
    assert (result.status, [each["MaxTasks"] for each in json.loads(result.out)]) == (1, [None, 0])
    assert run(tmp_path, WithTeams(), "team", "inspect", "-f", "{{.Ports}}", "shop").out == "8000-8099\n"


def test_set_changes_only_what_it_names(tmp_path: Path) -> None:
    """Removing what the team does not have is an error."""
    fake = WithTeams()
    words = ("--allow-rm=bind:/srv/shop/", "--domain=Shop.test", "--tasks=unlimited", "--ports=default")
    assert run(tmp_path, fake, "team", "update", "shop", *words).status == 0
    assert (fake.stored.privileges, fake.stored.domains) == (SHOP.privileges[1:], [*SHOP.domains, "shop.test"])
    assert (fake.stored.HasField("tasks"), fake.stored.ports, fake.stored.memory_bytes) == (False, [], 2**33)
    assert "not among its networks (proxy)" in run(tmp_path, fake, "team", "update", "shop", "--network-rm=lan").err
    for number in ("--tasks=-1", f"--tasks={2**64}", "--memory=much", "--ports=0-"):
        assert "orch team update --help" in run(tmp_path, fake, "team", "update", "shop", number).err


def test_user_namespaces_are_shown_and_switched(tmp_path: Path) -> None:
    """Without the flag, the manager chooses for a new team."""
    fake = WithTeams()
    assert run(tmp_path, fake, "team", "ls", "--format", "{{.Userns}}").out.split() == ["no", "yes"]
    run(tmp_path, fake, "team", "create", "wiki")
    assert not fake.stored.HasField("userns")
    for flag, expected in (("--no-userns", False), ("--userns", True)):
        run(tmp_path, fake, "team", "update", "blog", flag)
        assert (fake.stored.HasField("userns"), fake.stored.userns) == (True, expected)


def test_stacks_show_a_team_only_if_one_has_any(tmp_path: Path) -> None:
    """A cluster without teams keeps Docker's columns."""
    fake = FakeControl()
    fake.put(OBJECT_KIND_STACK, Stack(id="a", annotations=Annotations(name="proxy")))
    assert "TEAM" not in run(tmp_path, fake, "stack", "ls").out
    fake.put(OBJECT_KIND_STACK, Stack(id="b", annotations=Annotations(name="shop-eu"), team="shop"))
    rows = [line.split() for line in run(tmp_path, fake, "stack", "ls").out.splitlines()]
    assert rows == [["NAME", "SERVICES", "TEAM"], ["proxy", "0"], ["shop-eu", "0", "shop"]]


def test_a_privileged_build_waits_for_the_grant(tmp_path: Path) -> None:
    """Its steps are root on the node. The plan says so, and an image that is not built needs no grant."""
    (tmp_path / "app").mkdir()
    (tmp_path / "app/Dockerfile").write_text("FROM scratch\n")
    fake, text = FakeControl(), "name: shop\nservices: {web: {image: 'web:1', build: {context: app, privileged: true}}}"
    refused = run(tmp_path, fake, "deploy", "--detach", "FILE", text=text)
    assert (fake.built, fake.applied) == ([], [])
    assert "privileged for the build of web:1" in refused.err
    assert "the build of web:1: privileged" in run(tmp_path, fake, "plan", "FILE", text=text).out
    assert run(tmp_path, fake, "deploy", "--detach", "--grant", "FILE", text=text).status == 0
    assert len(fake.built) == 1
    assert run(tmp_path, FakeControl(), "deploy", "--no-build", "--detach", "FILE", text=text).status == 0
