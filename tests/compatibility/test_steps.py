"""Each step of the schema migration converts what the recorded clusters happen not to have."""

from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

import orch
from compatibility.fixtures import DIRECTORY, Release, backup_of, with_new_names
from orch_manager.stacks.sources import read_source
from orch_manager.store.schema import KINDS, StoreObject
from orch_manager.store.tables import State, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.teams.calls import set_team
from orch_manager.upgrade.checks import load_schema
from orch_manager.upgrade.notes import open_notes
from orch_manager.upgrade.schema_migration import migrate_schema, read_migrated
from orch_manager.upgrade.steps import old_fields_pb2 as old
from orch_manager.upgrade.steps.old_keys import stacks_with_old_keys
from orch_model.access.task_access import task_access
from orch_model.access.teams import ADMINISTRATORS, name_owner
from orch_model.services.canary import awaits_promotion
from orch_model.status.upgrade_problems import migration_problems
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterInfoResponse, GetStackSourceRequest, SetTeamRequest
from orch_proto.objects_pb2 import Cluster, Login, Network, Node, Secret, Service, Stack, Task, Volume, VolumeCopy
from orch_proto.specs_pb2 import ClusterSpec, NodeSpec, StackSpec
from support.manager.states import state_of

DAY_MS = 24 * 3600 * 1000


def with_old[T: Message](item: T, fields: Message) -> T:
    item.MergeFromString(fields.SerializeToString())
    return item


def named(name: str, **spec: Any) -> dict[str, Any]:
    return {"annotations": {"name": name}, **spec}


def migrated(schema: int, *items: StoreObject, cluster: Cluster | None = None) -> Transaction:
    """Returns the state after a store has loaded these objects, and the whole chain has run."""
    state = State()
    cluster = cluster or Cluster()
    cluster.id, cluster.schema_version = "cluster", schema
    for item in (cluster, *items):
        if isinstance(item, Cluster | Service):
            load_schema(schema, item)
        state.put(item)
    migrate_schema(transaction := Transaction(PendingState(state), DAY_MS))
    return transaction


def recorded(name: str) -> State:
    return read_migrated(backup_of(Release(DIRECTORY / name)).data, DAY_MS)


def problems(state: Transaction, now_unix_ms: int = DAY_MS) -> dict[str, str]:
    """Returns the command for each of the migration's problems in `orch status`."""
    info = ClusterInfoResponse(migration_notes=open_notes(cluster_of(state), now_unix_ms))
    assert all(each.advice for each in migration_problems(info))
    return {f"{each.name} {each.summary}": each.command for each in migration_problems(info)}


# ---- commit 75712514 -----------------------------------------------------------------------------------


def first_cluster() -> Cluster:
    return Cluster(spec=with_old(ClusterSpec(), old.OldClusterSpec(raft=b"")))


def test_claims_become_copies_that_keep_replicas_with_their_data() -> None:
    """Otherwise, a database could start with an empty volume on another node."""
    claims = [
        {"volume": "data", "service_name": "db", "slot": 2},
        {"volume": "data", "service_name": "db", "slot": 1, "released": True},
        {"volume": "left", "service_name": "db", "slot": 3, "released": True},
        {"volume": "reports", "service_name": "report", "slot": 7},
    ]
    job = Service(id="report", spec=named("report", mode={"replicated_job": {}}))
    state = migrated(1, with_old(Node(id="n"), old.OldNode(volume_claims=claims)), job, cluster=first_cluster())
    found = {
        copy.id: (copy.state, copy.is_shared, [(each.service_name, list(each.slots)) for each in copy.replicas])
        for copy in state.all(VolumeCopy)
    }
    assert found == {
        "n/data": (types.VOLUME_COPY_STATE_CURRENT, False, [("db", [1, 2])]),
        "n/left": (types.VOLUME_COPY_STATE_ORPHANED, False, [("db", [3])]),
        "n/reports": (types.VOLUME_COPY_STATE_CURRENT, True, []),
    }


def test_no_new_privileges_stays_in_force() -> None:
    """The first format stored it as an absent value, which admission now turns into the opposite."""
    service = with_old(Service(id="web", spec=named("web")), old.OldService(previous_spec=named("web")))
    (found,) = migrated(1, service, cluster=first_cluster()).all(Service)
    for privileges in (found.spec.task.container.privileges, found.previous.spec.task.container.privileges):
        assert privileges.HasField("allow_new_privileges")
        assert not privileges.allow_new_privileges


def test_a_finished_update_of_the_first_format_is_not_rolled_back() -> None:
    """Its tasks restart in an offline upgrade, which must not count as the failure of a new revision."""
    for service in recorded("75712514").all(Service):
        assert service.stable_revision == service.revision
        assert service.rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED


# ---- schema 1 ------------------------------------------------------------------------------------------


def test_logins_leave_the_secrets_and_keep_their_owners() -> None:
    def login(name: str, stack_id: str = "", **labels: str) -> Secret:
        spec = {"annotations": {"name": name, "labels": labels}, "registry": "r.test", "data": name.encode()}
        return Secret(id=name, spec=spec, stack_id=stack_id)

    logins = [login("login.r.test"), login("shop_login.r.test", "stack"), login("web_login.r.test")]
    logins += [login("gone_login.r.test"), login("replaced", "stack", **{"orch.superseded-by": "x"})]
    owners = [Stack(id="stack", annotations={"name": "shop"}), Service(id="service", spec=named("web"))]
    state = migrated(1, *logins, *owners, Secret(id="password", spec=named("password")))
    assert [secret.id for secret in state.all(Secret)] == ["password"]
    assert {each.id: each.credentials for each in state.all(Login)} == {
        "cluster/r.test": b"login.r.test",
        "stack/r.test": b"shop_login.r.test",
        "service/r.test": b"web_login.r.test",
    }


def test_a_paused_update_keeps_its_stable_revision_and_its_user() -> None:
    """The slot whose volume the new revision has taken over is not given back to the stable revision."""

    def spec(image: str) -> dict[str, Any]:
        mounts = [{"type": types.MOUNT_TYPE_VOLUME, "source": "data"}]
        return named("db", task={"container": {"image": image, "mounts": mounts}})

    status = {"state": types.UPDATE_STATE_PAUSED, "message": "update paused by ann"}
    fields = old.OldService(previous_spec=spec("db:1"), previous_spec_version=1, update_status=status)
    tasks = [Task(id=str(slot), service_id="db", slot=slot, spec_version=slot) for slot in (1, 2)]
    (service,) = migrated(1, with_old(Service(id="db", spec=spec("db:2"), spec_version=2), fields), *tasks).all(Service)
    assert (service.revision, service.stable_revision, service.previous.spec.task.container.image) == (2, 1, "db:1")
    assert (service.rollout.phase, service.rollout.update.paused_by) == (objects.ROLLOUT_PHASE_PAUSED, "ann")
    assert service.previous.lost_slots == ["2"]


@pytest.mark.parametrize("has_tasks", [False, True])
def test_a_first_spec_that_only_waited_is_no_rollback_target(*, has_tasks: bool) -> None:
    def spec(image: str) -> dict[str, Any]:
        return named("web", task={"container": {"image": image}}, depends_on=[{"service": "migrate"}])

    fields = old.OldService(previous_spec=spec("web:1"), previous_spec_version=1, waits_for="waits for migrate")
    tasks = [Task(id="task", service_id="web", spec_version=1)] if has_tasks else []
    (service,) = migrated(1, with_old(Service(id="web", spec=spec("web:2")), fields), *tasks).all(Service)
    assert service.rollout.phase == objects.ROLLOUT_PHASE_WAITING
    assert service.HasField("stable_revision") == has_tasks
    assert (service.previous.phase == objects.ROLLOUT_PHASE_SUCCEEDED) == has_tasks


def test_a_replaced_copy_is_kept_and_a_reported_name_is_stored() -> None:
    node = Node(id="n", status={"message": "it reports the host name web-2; rename it"})
    state = migrated(1, node, VolumeCopy(id="n/data", state=types.VOLUME_COPY_STATE_STALE))
    assert state.all(VolumeCopy)[0].state == types.VOLUME_COPY_STATE_DIVERGED
    assert state.all(Node)[0].status.reported_hostname == "web-2"


def test_prefixes_become_teams_and_every_loss_is_named() -> None:
    """A team gets the limits, domains and networks of its prefix, but none of its objects or names."""
    users = {"ann": "shop-", "bob": "shop-eu", "eve": "", "ian": "ingress"}
    cluster = Cluster(users=[{"name": name, "role": "deploy", "team": prefix} for name, prefix in users.items()])
    cluster.users.add(name="root", role="admin")
    rules = old.OldClusterSpec(
        quotas=[
            {"prefix": "shop", "tasks": 9, "ports": [{"first": 8000, "last": 8099}]},
            {"prefix": "shop-", "tasks": 20, "memory_bytes": 5, "ports": [{"first": 8080, "last": 9000}]},
        ],
        domain_grants=[{"prefix": "shop", "domain": "shop.test"}, {"prefix": "blog", "domain": "blog.test"}],
    )
    with_old(cluster.spec, rules)
    network = with_old(Network(id="proxy", spec=named("proxy")), old.OldNetwork(shared_with=["shop"]))
    node = Node(id="n", spec=with_old(NodeSpec(), old.OldNodeSpec(policy={"deny": ["bind:/etc"]})))
    sockets = {
        "eu": {"docker_api_team": "shop-eu"},
        "fine": {"docker_api_team": "shop-"},
        "all": {"docker_api": "deploy"},
    }
    services = [Service(id=name, spec=named(name, task={"container": each})) for name, each in sockets.items()]
    state = migrated(1, network, node, *services, Stack(id="s", annotations={"name": "shop-web"}), cluster=cluster)

    teams = cluster_of(state).teams
    shop = teams["shop"]
    assert sorted(teams) == ["blog", "shop"]
    assert (shop.former_prefix, shop.tasks, shop.memory_bytes, shop.domains) == ("shop-", 9, 5, ["shop.test"])
    assert ([(each.first, each.last) for each in shop.ports], shop.networks) == ([(8080, 8099)], ["proxy"])
    assert state.all(Network)[0].formerly_shared_with == ["shop"]
    assert state.all(Stack)[0].team == name_owner(teams, "shop-web_data") == ADMINISTRATORS
    lasting = {
        "team shop has not got its stacks yet": "orch team update shop --adopt",
        "team blog has not got its stacks yet": "orch team update blog --adopt",
        **{f"user {name} has lost access": f"orch user create {name} --team TEAM" for name in ("bob", "eve", "ian")},
    }
    assert problems(state) == lasting | {
        "cluster no longer denies bind:/etc to its administrators": "sudo systemctl edit orchd",
        "cluster no longer lets the Docker sockets of all, eu do what they did": "orch team ls",
        "cluster no longer has the quotas for shop": "orch team ls",
    }
    assert problems(state, 9 * DAY_MS) == lasting


def test_the_advised_adoption_works_and_ends_the_problem() -> None:
    state = Transaction(PendingState(recorded("0.1.0")), DAY_MS)
    previous = cluster_of(state).teams["shop"]
    request = SetTeamRequest(team=previous, previous=previous, adopt=True, force=True)
    # The recorded stack needs these, which the first attempt says.
    request.team.privileges.append("bind-ro:/bin/busybox")
    request.team.domains.append("shop.localhost")
    assert "orch team update shop --adopt" in problems(state).values()
    set_team(request, state)
    assert {service.team for service in state.all(Service) if service.stack_id} == {"shop"}
    assert "orch team update shop --adopt" not in problems(state).values()


# ---- schema 2 ------------------------------------------------------------------------------------------


def test_a_waiting_canary_keeps_waiting() -> None:
    (wiki,) = recorded("0.2.0").find(Service, name="office_wiki")
    assert awaits_promotion(wiki)
    assert "`orch rollout promote office_wiki`" in wiki.rollout.update.message


def test_a_stack_file_stays_readable_but_cannot_be_edited() -> None:
    """0.2.0 did not store the values that the file used, so loading it again could change any of them."""
    stored = read_source(recorded("0.2.0"), GetStackSourceRequest(name="office"), is_reader=False)
    assert "services:" in stored.source.compose_files[0].text
    with pytest.raises(orch.FailedPrecondition, match="orch deploy"):
        orch.edit_stack(stored, variables={"A": "1"})


def test_what_an_earlier_rollback_has_undone_is_marked() -> None:
    """0.2.0 recorded only the rollback itself, so the next one could have returned to the abandoned revision."""
    good, bad = ({"services": [{"task": {"container": {"image": image}}}]} for image in ("good", "bad"))
    history = [{"number": 2, "spec": bad}, {"number": 1, "spec": good}]
    stack = Stack(id="shop", current={"number": 3, "spec": good, "restored_release": 1}, history=history)
    web = Service(id="web", previous={"phase": objects.ROLLOUT_PHASE_SUCCEEDED})
    with_old(web, old.OldService(update_status={"state": types.UPDATE_STATE_ROLLBACK_STARTED}))
    state = migrated(2, stack, web)
    assert [release.is_undone for release in state.all(Stack)[0].history] == [True, False]
    assert state.all(Service)[0].previous.phase == objects.ROLLOUT_PHASE_ROLLED_BACK
    assert state.all(Service)[0].rollout.phase == objects.ROLLOUT_PHASE_ROLLING_BACK


def test_leases_are_recorded_with_their_duration() -> None:
    """A node may hold a lease that it has not confirmed yet, so the policy counts too."""
    volume = Volume(id="new", spec=named("new-{{.Task.Slot}}", standby_ms=1, failover={"max_loss_ms": 1}))
    copies = [VolumeCopy(id=name, volume=name, is_leased=name == "leased") for name in ("leased", "new-12", "other")]
    found = {copy.volume: copy.lease_ms for copy in migrated(2, volume, *copies).all(VolumeCopy)}
    assert found == {"leased": 60_000, "new-12": 60_000, "other": 0}


# ---- schema 3 ------------------------------------------------------------------------------------------


def stack_with_old_keys(spec: Message, text: str) -> list[StoreObject]:
    release = {"spec": spec, "source": {"compose_files": [{"text": text}], "is_complete": True}}
    items: list[StoreObject] = [Stack(id="shop", annotations={"name": "shop"}, current=release, history=[release])]
    for each in spec.services:
        name, labels = each.annotations.name, each.annotations.labels
        items.append(Service(id=name, stack_id="shop", spec=each, previous={"spec": each}))
        items.append(Task(id=name, service_id=name, spec=each.task, service_labels=labels))
    return items


def test_old_keys_become_what_the_corrected_file_gives(tmp_path: Path) -> None:
    """That holds for revisions, tasks and releases too, so no socket widens and the next deploy changes nothing."""
    text = (DIRECTORY / "renamed_keys.yml").read_text()
    (tmp_path / "stack.yml").write_text(with_new_names(text))
    corrected = orch.load_stack(tmp_path / "stack.yml", name="shop", environment={}).spec
    stored = orch.load_stack(tmp_path / "stack.yml", name="shop", environment={}).spec
    for service in stored.services:
        for labels in (service.annotations.labels, service.task.container.labels):
            if "orch.docker_api_team" in labels:
                labels["orch.docker_api_prefix"] = labels.pop("orch.docker_api_team")
            if "orch.routes" in labels:
                for label in ("orch.routes", "orch.autoscale"):
                    labels[label] = text.partition(f"{label}: ")[2].partition("\n")[0]
    old_keys = ["allow", "calm_period", "docker_api_prefix", "login", "orch.docker_api_prefix", "passwords", "public"]
    assert stacks_with_old_keys(state_of(*stack_with_old_keys(stored, text))) == {"shop": old_keys}

    state = migrated(3, *stack_with_old_keys(stored, text))
    expected = stack_with_old_keys(corrected, text)
    for release in (expected[0].current, *expected[0].history):
        release.source.is_complete = False
    for item in expected:
        found = state.edit(type(item), item.id)
        found.ClearField("meta")
        assert found == item
    assert {task_access(task).team for task in state.all(Task)} == {"shop"}


@pytest.mark.parametrize(
    ("label", "expected"),
    [
        ("a.test,allow=::1,allow=::2 b.test,public=/x", "a.test,allow_ips=::1,allow_ips=::2 b.test,public_paths=/x"),
        ('a.test,"login=auth.test/a b"', 'a.test,"forward_auth=auth.test/a b"'),
        ('a.test,"allow"=::1', 'a.test,"allow_ips"=::1'),
        ('public/login=x,headers="Policy: a, allow=b",allow_ips=::1', None),
    ],
)
def test_only_the_keys_of_a_label_are_renamed(label: str, expected: str | None) -> None:
    service = Service(id="web", spec={"annotations": {"labels": {"orch.routes": label, "note": "allow=x"}}})
    (found,) = migrated(3, service).all(Service)
    assert found.spec.annotations.labels == {"orch.routes": expected or label, "note": "allow=x"}


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("services:\n  login: {image: web}\nnetworks:\n  public:\n# calm_period: 1m\n", []),
        ("  routes:\n  - forward_auth: a\n    public_paths: [/]\n  login:\nnetworks:\n  public:\n", []),
        # The release has no `allow_ips`, because this service is in a profile that is not active.
        ("  routes:\r\n  - host: a.test\r\n\r\n    allow: ['::1']\r\n", ["allow"]),
        ("x-rules: &rules\n  login: a\nservices:\n  routes: [{<<: *rules}]\n", ["login"]),
    ],
)
def test_a_file_is_listed_and_locked_only_if_the_words_are_keys(text: str, keys: list[str]) -> None:
    """Networks and services are often called public or login."""
    routes = [{"access_rules": {"forward_auth": "a", "public_paths": ["/"]}}] if "routes" in text else []
    items = stack_with_old_keys(StackSpec(services=[named("web", endpoint={"routes": routes})]), text)
    assert stacks_with_old_keys(state_of(*items)) == ({"shop": keys} if keys else {})
    assert migrated(3, *items).all(Stack)[0].current.source.is_complete == (not keys)


def test_a_variable_that_supplies_a_label_is_renamed_with_it() -> None:
    """A stored value wins over the shell's, so no deploy could correct it."""
    routes = "a.test,allow=::1"
    spec = StackSpec(services=[{"annotations": {"name": "web", "labels": {"orch.routes": routes}}}])
    stack, *others = stack_with_old_keys(spec, "labels: [orch.routes=$ROUTES]")
    stack.current.source.stored_variables.update(ROUTES=routes, OPTIONS="allow=all")
    source = migrated(3, stack, *others).all(Stack)[0].current.source
    assert source.stored_variables == {"ROUTES": "a.test,allow_ips=::1", "OPTIONS": "allow=all"}
    assert source.is_complete


def test_a_state_without_old_keys_is_not_rewritten() -> None:
    """A large cluster's migration would otherwise be a large transaction."""
    state = recorded("0.3.0")
    written = [item for kind in KINDS for item in state.all(kind) if item.meta.updated_at_unix_ms == DAY_MS]
    assert written == [cluster_of(state)]
