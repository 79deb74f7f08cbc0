"""A guest on a shared network cannot capture the names that other stacks resolve."""

import socket

import pytest

from orch_network.dns import zone
from orch_network.protocol import Endpoint, Service

GUEST, MEMBER = "10.0.1.5", "10.0.2.5"


def service(name: str, stack: str, address: str, *aliases: str, hostname: str = "box", guest: bool = False) -> Service:
    endpoint = Endpoint(f"task{stack}", 1, address, (f"{name}.1.task{stack}", hostname))
    return Service(f"{stack}-{name}", name, aliases, "", (endpoint,), stack_id=stack, guest=guest)


def network(name: str, *services: Service) -> zone.Zone:
    records = zone.Zone(name)
    for item in services:
        records.put(item)
    return records


def resolve(name: str, stack: str, *zones: zone.Zone) -> list[str] | None:
    found = zone.lookup(zones, name, stack)
    return None if found is None else [socket.inet_ntoa(address) for address in found.ipv4]


@pytest.mark.parametrize("requester", ["proxy", ""])
@pytest.mark.parametrize(
    "name",
    ["db", "tasks.db", "1.db", "db.public", "blog_db", "blog_db.public", "blog_db.1.taskblog", "api.example.com"],
)
def test_aliases_and_host_names_stay_within_the_guests_stack(name: str, requester: str) -> None:
    """Other stacks never get the guest's address, whether or not the real owner of the name exists yet."""
    public = network("public", service("shop_web", "shop", GUEST, name, "db", hostname=name, guest=True))
    assert resolve(name, requester, public) is None
    assert zone.srv_targets([public], f"_80._tcp.{name}", requester) is None
    assert resolve(name, "shop", public) == [GUEST]
    public.put(service("blog_db", "blog", MEMBER, "db", "api.example.com"))
    assert resolve(name, requester, public) == [MEMBER]


@pytest.mark.parametrize("name", ["shop_web", "tasks.shop_web", "1.shop_web", "shop_web.public", "shop_web.1.taskshop"])
def test_others_resolve_a_guest_by_its_full_name(name: str) -> None:
    """A proxy reaches the guest, and another guest cannot intercept it."""
    rival = service("blog_web", "blog", MEMBER, name, guest=True)
    public = network("public", service("shop_web", "shop", GUEST, guest=True), rival)
    assert resolve(name, "proxy", public) == [GUEST]
    assert len(zone.srv_targets([public], "_80._tcp.shop_web", "proxy") or ()) == 1


def test_a_full_name_yields_to_the_same_name_on_any_network() -> None:
    """A member's other networks come first, even for a name that the guest's prefix covers."""
    public = network("public", service("shop", "", GUEST, guest=True))
    assert resolve("shop", "proxy", public) == [GUEST]
    assert resolve("shop", "proxy", public, network("back", service("old_shop", "old", MEMBER, "shop"))) == [MEMBER]


@pytest.mark.parametrize(
    ("guest", "name"), [("shop.example.com", "shop.example.com"), ("shop", "tasks.shop"), ("shop-eu", "shop-eu.app")]
)
def test_a_guest_never_answers_for_a_public_host_name(guest: str, name: str) -> None:
    """Neither the service's name nor the network's name can be combined into one."""
    assert resolve(name, "proxy", network("app", service(guest, "", GUEST, guest=True))) is None


@pytest.mark.parametrize("name", ["example.com", "tasks.example.com", "1.example.com", "shop_example.com"])
def test_a_guest_with_dots_in_its_name_answers_only_its_own_stack(name: str) -> None:
    """Other stacks keep looking for such names outside."""
    public = network("public", service("shop_example.com", "shop", GUEST, "example.com", guest=True))
    assert resolve(name, "shop", public) == resolve(f"{name}.public", "shop", public) == [GUEST]
    assert resolve(name, "proxy", public) is resolve(name, "", public) is None
    assert resolve("www.example.com", "shop", public) is None


def test_a_name_with_a_dot_comes_before_a_name_on_a_network() -> None:
    """That holds across all networks of a task."""
    front = network("front", service("shop_db.back", "shop", GUEST, "db.back"))
    back = network("back", service("shop_db", "shop", MEMBER, "db"))
    assert resolve("db.back", "shop", back) == resolve("db", "shop", front, back) == [MEMBER]
    assert resolve("db.back", "shop", front, back) == resolve("1.db.back", "shop", back, front) == [GUEST]
    assert len(zone.srv_targets([front, back], "_80._tcp.db.back", "shop") or ()) == 1
