"""The prefixes of 0.1.0 become teams. Nobody gains a right, and the administrators learn what is left to do."""

from __future__ import annotations

import random
from typing import Any

import pytest
from orch_manager.upgrade.old_nodes import check_nodes_know_team

from compatibility.old_states import PRIVILEGED, OldState, mounts, socket
from orch_manager.admission.allowance import Allowance
from orch_manager.dispatcher import old_agents
from orch_manager.state.objects import is_guest
from orch_manager.state.owners import owner_by_name
from orch_manager.store.schema import KINDS, copy_of
from orch_manager.store.tables import cluster_of
from orch_manager.upgrade import grants
from orch_manager.upgrade.preview import preview
from orch_model.access.allowance import format_ports
from orch_model.access.image_scope import ImageScope, image_owner
from orch_model.access.teams import name_owner
from orch_model.compatibility import prefix_covers
from orch_model.volumes.anonymous import anonymous_name
from orch_proto.dispatcher_pb2 import AssignedPolicy
from orch_proto.objects_pb2 import RELEASE_OUTCOME_FAILED, Config, Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition


def ports(first: int, last: int) -> list[dict[str, int]]:
    return [{"first": first, "last": last}]


def test_a_cluster_of_administrators_notices_nothing() -> None:
    """Not even with privileged services."""
    state = OldState()
    state.service("infra_agent", **PRIVILEGED, **socket("admin", ""))
    assert not list(preview(state))
    assert not state.convert()
    assert not cluster_of(state).HasField("upgrade_notes")


@pytest.mark.parametrize(
    ("prefixes", "teams", "losers"),
    [
        (["shop", "shopping"], {"shop", "shopping"}, []),
        (["shop-eu", "shop", "shop-"], {"shop"}, ["shop-eu", "shop-"]),
        (["shop_", "shop-"], {"shop"}, ["shop_"]),
        (["team-a", "team-b-"], {"team-a", "team-b"}, []),
        (["", "team_a", "standalone", "shop--"], set(), ["", "team_a", "standalone", "shop--"]),
    ],
)
def test_which_prefixes_become_teams(prefixes: list[str], teams: set[str], losers: list[str]) -> None:
    """The other users stay listed, and are reported."""
    state = OldState(*prefixes)
    state.convert()
    assert set(state.teams) == teams
    assert list(state.findings()) == [f"user/u-{prefix}" for prefix in losers]


def test_a_team_gets_the_tightest_settings_and_no_privilege() -> None:
    """A user's prefix wins over the wider one of a quota. Prefixes without users become teams too."""
    state = OldState(
        "shop-eu",
        quotas=[
            {"prefix": "shop", "tasks": 5, "memory_bytes": 900, "ports": ports(8000, 8099)},
            {"prefix": "shop-eu", "tasks": 9, "ports": ports(8050, 9000)},
            {"prefix": "idle", "tasks": 0},
        ],
        domain_grants=[{"prefix": "shop", "domain": "*.shop.test"}, {"prefix": "blog", "domain": "blog.test"}],
        policy={"allow": ["gpus"], "stack_grants": [{"stack": "shop-eu", "privileges": ["privileged"]}]},
    )
    state.add(Network, "proxy", shared_with=["shop", "wiki"])
    state.add(Network, "narrow", shared_with=["shop-eu-test"], formerly_shared_with=["shop"])
    state.service("infra_runner", **socket("deploy", "ci"))
    state.convert()
    team = state.teams["shop-eu"]
    assert set(state.teams) == {"shop-eu", "idle", "blog", "wiki", "ci", "reserved"}
    assert format_ports(state.teams["reserved"]) == "8000-8049,8100-9000"
    assert (team.tasks, team.memory_bytes, format_ports(team)) == (5, 900, "8050-8099")
    assert (team.domains, team.networks, team.privileges) == (["*.shop.test"], ["proxy"], [])
    assert state.teams["idle"].HasField("tasks")
    assert "the quota for shop*: it is divided" in state.findings()["rule/0"].cause
    assert not cluster_of(state).spec.ListFields()


def test_a_common_quota_is_divided() -> None:
    """Each team keeps what it uses, and gets an equal part of what is free."""
    state = OldState("a-x", "a-y", quotas=[{"prefix": "a", "tasks": 10, "memory_bytes": 1000}])
    for name, replicas in (("a-x_web", 6), ("a-other_web", 1)):
        spec = state.service(name).spec
        spec.mode.replicated.replicas, spec.task.resources.limits.memory_bytes = replicas, 100
    assert state.convert() == {"a-x"}
    quotas = {name: (team.tasks, team.memory_bytes) for name, team in state.teams.items()}
    assert quotas == {"a-x": (7, 750), "a-y": (1, 150)}


@pytest.mark.parametrize("prefix", ["team_a", "shop-test", "idle"])
def test_reserved_ports_stay_reserved(prefix: str) -> None:
    """If no team inherits them, one without members and objects holds them."""
    state = OldState("shop", "blog", "reserved-a", quotas=[{"prefix": prefix, "ports": ports(8000, 8099)}])
    state.service("reserved2_web")
    assert not state.convert()
    spec = ServiceSpec(endpoint={"ports": [{"published_port": 8099}, {"published_port": 8100}]})
    assert [each.what for each in Allowance(state, "blog").excesses(spec)] == ["port 8099 of another team"]
    assert ("team reserved3" in str(state.findings())) == (prefix != "idle")


def test_disjoint_ports_allow_none() -> None:
    """An empty list would allow almost all."""
    state = OldState("a-b", quotas=[{"prefix": "a", "ports": ports(1, 2)}, {"prefix": "a-b", "ports": ports(3, 4)}])
    state.service("a-b_web", endpoint={"ports": [{"published_port": 8080}]})
    assert not state.convert()


@pytest.mark.parametrize("prefix", ["shop", "shop-", "shop_"])
def test_a_team_has_only_the_names_of_its_prefix(prefix: str) -> None:
    """That holds for objects, for the data of volumes, and for images."""
    state, names = OldState(prefix), ["shop", "shop-a_b", "shop_a", "shop.a_b", "shopping_a"]
    for name in names:
        state.add(Secret, name)
    covered = {name for name in names if prefix_covers(prefix, name)}
    assert state.convert() == covered == {name for name in names if name_owner(state.teams, name)}
    assert {name for name in names if image_owner(state.teams, name)} == covered - {"shop"}


def test_names_that_only_look_like_the_teams_stay_with_their_owners() -> None:
    """An unprivileged service of the administrators does not take the team's secret, though."""
    state = OldState("shop", "blog_")
    state.add(Volume, "shop_backups", "infra")
    state.add(Secret, "shop_key")
    state.service("infra_web", image="shop_base:2", secrets=[{"secret_id": "shop_key"}])
    state.service("blog_db", **mounts("blog_data"))
    assert state.convert() == {"shop_key"}
    assert not image_owner(state.teams, "shop_base:3")
    assert not name_owner(state.teams, "shop_backups")
    assert not name_owner(state.teams, "blog_data")


@pytest.mark.parametrize(
    ("settings", "reason", "can_return"),
    [
        (PRIVILEGED, "privileged", True),
        (mounts("/srv/shop"), "bind:/srv/shop", True),
        (socket("deploy", "shop"), "docker-api:deploy", True),
        ({"endpoint": {"ports": [{"published_port": 443}, {"published_port": 9000}]}}, "port 443", True),
        ({"endpoint": {"routes": [{"host": "shop.test"}]}}, "the host shop.test", True),
        ({"network": "proxy", **mounts("/srv/shop")}, "network proxy, bind:/srv/shop", True),
        (socket("read", ""), "a Docker socket for the whole cluster", False),
        (socket("read", "blog"), "a Docker socket for blog", False),
        (mounts("other"), "volume other", False),
    ],
)
def test_a_stack_beyond_the_allowance_goes_whole(settings: dict[str, Any], reason: str, *, can_return: bool) -> None:
    """The advice returns that stack, and no other."""
    state = OldState("shop")
    state.add(Network, "proxy")
    state.service("shop_web", endpoint={"ports": [{"published_port": 8080}]}, **socket("read", "shop"))
    state.service("shop-root_agent", namespaces={"pid": "host"})
    state.service("shop-ops_plain")
    state.service("shop-ops_special", **settings)
    assert f"  service shop-ops_special uses {reason}" in preview(state)
    assert state.convert() == {"shop"}
    advice = state.findings()["owner/shop-ops"].advice
    assert advice.startswith("First change") != can_return
    if can_return:
        state.follow_advice("shop-ops", *["--force"] * ("--force" in advice))
        assert state.given() == {"shop", "shop-ops"}
        state.follow_advice("shop-root", "--force")
        assert not state.findings()


@pytest.mark.parametrize("user", ["shop-ops_agent", "infra_agent", "blog_agent"])
def test_what_a_privileged_service_uses_goes_with_it(user: str) -> None:
    """So do the stacks that define or use those things, and what they use in turn."""
    state = OldState("shop", "blog")
    for kind, name, stack in ((Secret, "shop_key", ""), (Config, "shop-a_page", "shop-a"), (Secret, "shop_free", "")):
        state.add(kind, name, stack)
    state.add(Volume, "shop_slot-1")
    state.service(
        user,
        image="shop_agent:1",
        secrets=[{"secret_id": "shop_key"}],
        configs=[{"config_id": "shop-a_page"}],
        **mounts("shop_data", "shop_slot-{{.Task.Slot}}"),
        **PRIVILEGED,
    )
    state.service("shop-b_writer", **mounts("shop_data", "shop_second"))
    state.service("shop-c_writer", image="shop_writer", **mounts("shop_second"))
    state.service("shop-d_web", image="shop_agent:1")
    assert state.convert() == {"shop_free", "shop-d"}
    assert not any(owner_by_name(state, Volume, name) for name in ("shop_data", "shop_second", "shop_slot-7"))
    assert not any(image_owner(state.teams, name) for name in ("shop_agent:2", "shop_writer"))
    if user == "shop-ops_agent":
        state.follow_advice("shop-c", "--force")
        assert not state.findings()
    else:
        assert all(state.findings()[f"owner/shop-{each}"].advice.startswith("First change") for each in "abc")


@pytest.mark.parametrize("user", ["infra_agent", "blog_web"])
def test_returning_a_stack_frees_nothing_that_other_owners_use(user: str) -> None:
    """The team could otherwise replace the image or the data of a privileged service."""
    state = OldState("shop", "blog")
    state.service(user, image="shop_base")
    state.service("tools_agent", **PRIVILEGED, **mounts("shop_scripts"))
    state.service("infra_backup", **mounts("shop_data"))
    state.service("shop_web", image="shop_web", **mounts("/srv/shop", "shop_data"))
    state.convert()
    state.follow_advice("shop")
    team = state.teams["shop"]
    assert (team.reserved_names, team.reserved_images) == (["shop_scripts"], ["shop_base"])


def test_a_withheld_stack_keeps_its_names_unless_the_team_uses_one() -> None:
    """The administrators can then add volumes and images to it. A secret that goes with it is not the team's."""
    state = OldState("shop")
    state.add(Secret, "shop_key")
    state.service("shop_agent", secrets=[{"secret_id": "shop_key"}], **PRIVILEGED)
    state.service("shop-a_agent", **PRIVILEGED)
    state.service("shop-b_web", **mounts("shop-a_unrelated"))
    given = state.convert()
    assert not name_owner(state.teams, "shop_new")
    assert given == {"shop-b"}
    state.follow_advice("shop", "--force")


def test_the_version_before_a_failed_release_was_protected() -> None:
    """A rollback would give the team's config its privileges."""
    state = OldState("shop")
    state.add(Config, "shop_script")
    service = state.service("infra_agent", configs=[{"config_id": "shop_script"}])
    service.previous.spec.CopyFrom(service.spec)
    service.previous.spec.task.container.privileges.privileged = True
    service.outcome = RELEASE_OUTCOME_FAILED
    assert not state.convert()


@pytest.mark.parametrize("shared", ["data", "/srv/data"])
def test_sharing_data_with_a_privileged_service_protected_a_service(shared: str) -> None:
    """Its config would be a way into that data."""
    state = OldState("shop")
    state.add(Config, "shop_script")
    state.service("infra_agent", **PRIVILEGED, **mounts(shared))
    state.service("tools_writer", configs=[{"config_id": "shop_script"}], **mounts(shared))
    assert not state.convert()


def test_volumes_whose_names_start_with_a_placeholder() -> None:
    """They are reserved under their real names, and do not take all the others along."""
    state = OldState("shop", "n1")
    state.add(Volume, "shop_data")
    state.service("shop-agent", **PRIVILEGED, **mounts("{{.Service.Name}}-{{.Task.Slot}}", "{{.Node.Hostname}}-x"))
    assert state.convert() == {"shop_data"}
    assert not name_owner(state.teams, "shop-agent-2")
    assert not name_owner(state.teams, "n1-x")


def test_an_anonymous_volume_of_a_privileged_container() -> None:
    """The container that shares it is not the team's."""
    state = OldState("shop")
    state.service("x" * 25, **PRIVILEGED)
    state.service("shop-copy", **mounts(anonymous_name("x" * 25, "/data"))).spec.task.standalone.SetInParent()
    assert not state.convert()


def test_earlier_versions_count() -> None:
    """A task that still runs one keeps its stack from the team. A mere rollback target is dropped."""
    state = OldState("shop")
    state.service("shop-a_web", **PRIVILEGED).spec.task.container.ClearField("privileges")
    state.service("shop-b_web").previous.spec.task.container.privileges.privileged = True
    assert any("shop-b_web cannot be rolled back" in line for line in preview(state))
    assert state.convert() == {"shop-b"}
    assert not any(service.HasField("previous") for service in state.all(Service))


@pytest.mark.parametrize("seed", range(20))
def test_random_states(seed: int) -> None:
    """A team gets only what its prefix covered, and nothing of a privileged service."""
    rng, stacks = random.Random(seed), ["a", "a-b", "a-b-c", "a_b", "ab", "b", "b-a"]
    state = OldState(*rng.sample([*stacks, "a-", "a_", "b-"], 3))
    secrets = [state.add(Secret, f"{stack}_key", rng.choice(["", *stacks])).id for stack in stacks]
    for stack in stacks:
        extras = [PRIVILEGED, mounts(f"{rng.choice(stacks)}_data"), {"secrets": [{"secret_id": rng.choice(secrets)}]}]
        chosen = {key: value for extra in extras if rng.random() < 0.3 for key, value in extra.items()}
        state.service(f"{stack}_web", image=f"{rng.choice(stacks)}_image", **chosen)
    for name in state.convert():
        owner = owner_by_name(state, Stack if name in stacks else Secret, name)
        assert prefix_covers(state.teams[owner].former_prefix or owner, name)
    for service in state.all(Service):
        container = service.spec.task.container
        assert image_owner(state.teams, container.image) in ("", service.team)
        if container.privileges.privileged:
            assert not any(owner_by_name(state, Secret, each.secret_id) for each in container.secrets)
            assert not any(owner_by_name(state, Volume, each.source) for each in container.mounts)


def test_a_large_state_takes_several_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    """No grant is left, and no service gets a new version."""
    monkeypatch.setattr(grants, "_STEP_BYTES", 30_000)
    state = OldState("shop")
    for number in range(10):
        state.service(f"shop-{number}_web", env=["A=" + "a" * 10_000])
        service = state.service(f"infra{number}_agent", env=["A=" + "a" * 10_000], **PRIVILEGED)
        service.previous.spec.CopyFrom(service.spec)
        service.spec.task.force_update = service.first_open_version = 1
        state.find(Stack, name=f"infra{number}")[0].history.add().spec.services.append(service.spec)
    assert len(state.convert()) == 10
    assert max(state.sizes) < 60_000 < sum(state.sizes) / 5
    text = "".join(str(item) for kind in KINDS for item in state.all(kind))
    assert not any(field in text for field in ("grants", "first_open_version", "spec_version"))


def test_guests_stay_guests() -> None:
    """Their aliases are not trusted before the conversion, nor if their stack goes to the administrators."""
    state = OldState("shop")
    state.add(Network, "proxy", shared_with=["shop"], formerly_shared_with=["gone", "left"])
    for name in ("shop_web", "gone_web", "infra_web"):
        state.service(name, network="proxy")
    state.service("shop-ops_web", network="proxy", **PRIVILEGED)
    for _ in range(2):
        (network,) = state.all(Network)
        assert [each.id for each in state.all(Service) if not is_guest(state, each, network)] == ["infra_web"]
        state.convert()
    assert (network.shared_with, network.formerly_shared_with) == ([], ["gone", "shop-ops"])


def test_rules_that_end_are_reported_until_the_nodes_have_them() -> None:
    """A node that had an exception from a rule does not need it."""
    state = OldState(policy={"deny": ["privileged", "bind:/srv/"], "allow": ["bind:/srv/www"], "strict": True})
    first, second = state.all(Node)
    first.spec.policy.allow.append("privileged")
    second.spec.policy.deny.append("gpus")
    text = "\n".join(preview(state))
    for expected in ("--deny bind:/srv`", "also denies bind:/srv/www", "--deny gpus", "strict", "only on n1"):
        assert expected in text
    state.convert()
    assert not any(node.spec.HasField("policy") for node in state.all(Node))
    state.all(Node)[1].description.denied_privileges[:] = ["privileged", "gpus", "bind:/"]
    assert list(state.findings()) == ["deny/bind:/srv", "rule/0", "rule/1"]
    assert state.findings()["deny/bind:/srv"].cause.endswith("held on n1")


def test_sockets_that_lose_rights_are_reported_until_they_change() -> None:
    """One without a prefix can only read, and one whose prefix fits no team is refused."""
    state = OldState("shop")
    state.service("infra_all", **socket("deploy", ""))
    state.service("infra_nested", **socket("read", "shop-eu"))
    state.convert()
    assert list(state.findings()) == ["socket/infra_all", "socket/infra_nested"]
    for service in state.all(Service):
        service.spec.task.container.docker_api_prefix = "shop"
    assert not state.findings()


def test_old_nodes_get_grants_and_quotas_but_do_not_judge_names() -> None:
    """They would take the team shop for the prefix shop, which is wider than shop-."""
    state = OldState("shop-", "blog", quotas=[{"prefix": "shop-", "memory_bytes": 900}])
    state.service("shop-a_web")
    state.service("shop-b_agent", **mounts("/opt/{{.Task.Slot}}"))
    state.convert()
    tasks, policy = [copy_of(task) for task in state.all(Task)], AssignedPolicy(teams=state.teams)
    for task in tasks:
        old_agents.complete_task(state, task)
    old_agents.complete_policy(policy)
    assert [(task.owner_name, task.spec.grants) for task in tasks] == [("shop-", []), ("", ["bind:/opt"])]
    assert [(quota.prefix, quota.memory_bytes) for quota in policy.quotas] == [("shop-", 900)]
    for owner in ("", "blog"):
        check_nodes_know_team(state, owner, state.all(Node), "cannot build")
    with pytest.raises(FailedPrecondition, match="n1 runs orch 0"):
        check_nodes_know_team(state, "shop", state.all(Node), "cannot build")


def test_an_old_leader_can_reserve_images_from_a_deployer_without_a_prefix() -> None:
    """A new node would otherwise let that user replace the image of a privileged service."""
    assert ImageScope("", ("agent",)).refusal("agent:1")
