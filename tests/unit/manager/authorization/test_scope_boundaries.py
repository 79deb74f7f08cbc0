"""A team cannot reach another owner through a similar name, a volume, a network, a port or a registry login."""

from contextlib import nullcontext

import pytest

from orch_agent.image_jobs.registry_logins import find_login
from orch_manager.admission.neighbours import check_team_ports, check_team_subnets
from orch_manager.authorization.scope import TeamScope
from orch_manager.state.owners import all_teams
from orch_model.access.image_scope import ImageScope
from orch_model.access.teams import team_name_problem
from orch_network.datapath.rules.source_ports import CONFINED_PORTS
from orch_proto import defaults
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Network, Node, Secret, Service, Volume
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec, Team
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, PORT_PROTOCOL_UDP, PUBLISH_MODE_HOST
from orch_rpc.errors import PermissionDenied
from support.rpc.team_samples import TEAM_MEMBER, admit, apply_request, service, state_with


def mounting(source: str) -> ServiceSpec:
    return service(change=lambda spec: spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=source))


@pytest.mark.parametrize(
    ("stack", "is_covered"), [("shop", True), ("shop-test", True), ("shopping", False), ("shop2", False)]
)
def test_a_teams_name_matches_whole_words(stack: str, *, is_covered: bool) -> None:
    """Stacks, volumes and images all follow the same rule."""
    with nullcontext() if is_covered else pytest.raises(PermissionDenied):
        TeamScope(state_with())(TEAM_MEMBER, "Control/ApplyStack", apply_request(stack))
    with nullcontext() if is_covered else pytest.raises(PermissionDenied):
        admit(state_with(), mounting(f"{stack}_data"))
    assert (ImageScope("shop").refusal(f"{stack}_web") is None) == is_covered


@pytest.mark.parametrize("name", ["anon", "anon-a", "orphan", "ingress", "standalone", "bank_", "bank_a", "shop*", ""])
def test_no_team_has_the_names_of_others(name: str) -> None:
    """It would own anonymous volumes, orch's own networks, or part of a stack's objects."""
    assert team_name_problem(name)


@pytest.mark.parametrize(
    "source",
    [
        "shop_orders",
        "shop_kept",
        "shop-old_data",
        'shop_o{{index .Service.Labels "x"}}',
        'shop_k{{index .Service.Labels "x"}}',
        'shop-old_{{index .Service.Labels "x"}}',
        "shop{{.Task.Slot}}",
        "{{.Service.Name}}",
        "anon-task-0badf00d",
        'anon-{{index .Service.Labels "x"}}',
    ],
)
def test_a_matching_name_does_not_open_a_foreign_volume(source: str) -> None:
    """Custom names, reserved names, placeholders and anonymous volumes lead to no foreign data."""
    state = state_with((Volume, "shop_orders", ""), reserved_names=["shop_kept", "shop-old_*"])
    admit(state, mounting("shop_data{{.Task.Slot}}"))
    with pytest.raises(PermissionDenied, match="uses volume"):
        admit(state, mounting(source))


@pytest.mark.parametrize("owner", ["shop", "blog", ""])
@pytest.mark.parametrize("is_creator", [True, False])
def test_an_anonymous_volume_passes_only_to_containers_of_its_owner(owner: str, *, is_creator: bool) -> None:
    """Compose names the volume of the container that it replaces, which may have got it in the same way."""
    source, state = f"anon-{'a' * 25}-0badf00d", state_with()
    old = Service(id=("a" if is_creator else "b") * 25, team=owner, spec=mounting("" if is_creator else source))
    old.spec.task.standalone.SetInParent()
    state.put(old)
    with nullcontext() if owner == "shop" else pytest.raises(PermissionDenied, match="uses volume"):
        admit(state, mounting(source))


@pytest.mark.parametrize("subnet", ["203.0.113.0/24", "192.168.0.0/16", "10.9.1.0/24", "2001:db8::/32"])
def test_a_chosen_subnet_cannot_block_outside_addresses(subnet: str) -> None:
    """A subnet is unreachable for all other stacks, so it must be an unrouted part of the pool."""
    state, spec = state_with(), NetworkSpec(ipam={"pools": [{"subnet": "10.5.0.0/24"}]})
    state.put(Node(id="node", description={"routes": ["10.9.0.0/16"]}))
    check_team_subnets(state, "shop", spec, "cannot deploy")
    spec.ipam.pools.add(subnet=subnet)
    with pytest.raises(PermissionDenied, match=subnet):
        check_team_subnets(state, "shop", spec, "cannot deploy")


def test_a_network_named_ingress_is_not_public() -> None:
    """Joining an admin's proxy network would expose its services, and an alias would capture their traffic."""
    state, spec = state_with((Network, "ingress", "")), service()
    spec.task.networks.add(target="id-ingress", aliases=["bank_web"])
    with pytest.raises(PermissionDenied, match="ingress"):
        admit(state, spec)
    with pytest.raises(PermissionDenied, match="ingress"):
        TeamScope(state)(TEAM_MEMBER, "Control/ApplyStack", apply_request(external_networks=["ingress"]))


@pytest.mark.parametrize(
    ("owners", "is_allowed"), [(["blog_web"], False), (["shop_other"], True), (["blog_web", "shop_web"], True)]
)
def test_a_host_port_of_another_stack_cannot_be_taken(owners: list[str], *, is_allowed: bool) -> None:
    """A waiting task would get the port when its owner restarts. A service keeps a port that it already has."""
    state, spec = state_with(), service()
    spec.endpoint.ports.add(published_port=8443, target_port=443, mode=PUBLISH_MODE_HOST)
    for name in owners:
        owner = Service(id=name, spec=spec, team=name.partition("_")[0])
        owner.spec.annotations.name = name
        state.put(owner)
    with nullcontext() if is_allowed else pytest.raises(PermissionDenied, match="port 8443 is published"):
        check_team_ports(state, "shop", [spec], "cannot deploy")


@pytest.mark.parametrize(
    ("owner", "port", "refusal"),
    [
        ("", 22, "uses port 22"),
        ("", 1024, ""),
        ("shop", 443, ""),
        ("shop", 8099, ""),
        ("shop", 8100, "orch team update shop --ports 443,8000-8099,8100"),
        ("shop", 0, ""),
        ("blog", 443, "of another team"),
        ("blog", 8000, "of another team"),
        ("blog", 8100, ""),
    ],
)
def test_a_team_publishes_only_ports_in_range(owner: str, port: int, refusal: str) -> None:
    """The range is the unprivileged ports, or the team's list, which other teams cannot use."""
    state, spec = state_with(), service()
    if owner:
        all_teams(state)[owner].MergeFrom(Team(ports=[{"first": 443, "last": 443}, {"first": 8000, "last": 8099}]))
    spec.endpoint.ports.add(published_port=port, target_port=80)
    with pytest.raises(PermissionDenied, match=refusal) if refusal else nullcontext():
        admit(state, spec)


def test_a_team_publishes_no_udp_port_from_which_tasks_send() -> None:
    """It would get the replies of another owner's flow. A TCP connection keeps its port."""
    state, spec = state_with(), service()
    spec.endpoint.ports.add(published_port=50051, target_port=80)
    port = spec.endpoint.ports.add(published_port=CONFINED_PORTS[0] - 1, target_port=80, protocol=PORT_PROTOCOL_UDP)
    admit(state, spec)
    port.published_port += 1
    with pytest.raises(PermissionDenied, match="--ports 32768,50051"):
        admit(state, spec)


def test_a_login_without_a_stack_does_not_replace_the_cluster_login() -> None:
    """A team member can store one with a service, and a node must not pull other stacks' images with it."""
    secrets = [Secret(), Secret()]
    for index, name in enumerate(("login.docker.io", "shop_login.docker.io")):
        secret = secrets[index]
        secret.meta.version_index, secret.spec.annotations.name, secret.spec.registry = index, name, "docker.io"
        secret.spec.data = RegistryLogin(username=name).SerializeToString()
    assert find_login("bank/web", "bank", secrets) == RegistryLogin(username="login.docker.io")


def test_a_team_cannot_use_up_the_published_ports() -> None:
    """The nodes' port tables and the dynamic range serve all stacks. Ports count across the team's services."""
    state, full, extra = state_with(), service(), service("shop_extra")
    for number in range(defaults.TEAM_PORTS):
        full.endpoint.ports.add(target_port=number + 1)
    state.put(Service(id="web", team="shop", spec=full))
    check_team_ports(state, "shop", [full], "cannot deploy")
    extra.endpoint.ports.add(target_port=80)
    with pytest.raises(PermissionDenied, match="publish fewer"):
        check_team_ports(state, "shop", [extra], "cannot deploy")


def test_an_image_name_is_reserved_in_every_spelling() -> None:
    """Builds and archives cannot take the name or forge a digest."""
    scope = ImageScope("shop", ("shop_app",))
    assert all(map(scope.refusal, ("shop_app", "docker.io/library/shop_app:2", f"shop_web@sha256:{'0' * 64}")))
    assert not scope.refusal("shop_application")
