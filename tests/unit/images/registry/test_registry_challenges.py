"""Authentication works with every valid form of `WWW-Authenticate`."""

from contextlib import closing
from urllib.parse import parse_qs, urlsplit

import pytest

from orch_images import reference
from orch_images.manifests import Descriptor
from orch_images.registry import challenges
from orch_images.registry.client import RegistryClient
from orch_images.registry.credentials import Credentials
from orch_images.registry.settings import Settings
from support.images.archives import digest
from support.images.registries import USER, FaultyRegistry

BLOB = b"content"


def fetch_blob(registry: FaultyRegistry) -> bytes:
    client = RegistryClient(reference.parse(f"{registry.host}/app"), registry.trusted, lambda _name: Credentials(*USER))
    try:
        return client.document(Descriptor(digest(BLOB), len(BLOB), ""))
    finally:
        client.close()


def protected_registry() -> FaultyRegistry:
    registry = FaultyRegistry()
    registry.user, registry.blobs = USER, {digest(BLOB): BLOB}
    return registry


@pytest.mark.parametrize(
    "headers",
    [
        ['Bearer realm="REALM",service="s"', 'Basic realm="Gitea Container Registry"'],
        ['Basic realm="x"', 'Bearer realm="REALM",service="s"'],
        ['Negotiate, NTLM a/b+c==, Basic realm="a, Bearer realm=\\"x\\"", Bearer service="s", realm="REALM"'],
        [', BEARER Realm = "REALM" ,, Service=s'],
        ["Bearer", "Bearer realm=REALM service=s"],
    ],
)
def test_bearer_challenge_is_found(headers: list[str]) -> None:
    """The token request uses the parameters of the Bearer challenge, whatever surrounds it."""
    with protected_registry() as registry:
        registry.challenges = headers
        assert fetch_blob(registry) == BLOB
    assert parse_qs(urlsplit(registry.seen[1][0]).query)["service"] == ["s"]


def test_quoted_values_are_unescaped() -> None:
    """Commas and escaped quotes belong to the value."""
    assert challenges.parse([r'Basic realm="a,\"b\\"']) == [challenges.Challenge("basic", {"realm": 'a,"b\\'})]


def test_scope_of_the_challenge_is_requested() -> None:
    """A proxy that renames repositories gets a token for the name that it asks for."""
    with protected_registry() as registry:
        registry.challenges = ['Bearer realm="REALM",scope="repository:proxy/app:pull"']
        fetch_blob(registry)
    query = parse_qs(urlsplit(registry.seen[1][0]).query, keep_blank_values=True)
    assert query == {"scope": ["repository:app:pull", "repository:proxy/app:pull"], "account": [USER[0]]}


@pytest.mark.parametrize("redirected", ["token", "blob"])
def test_redirects_are_followed_without_the_login(redirected: str) -> None:
    """Another host may issue an anonymous token, but never sees the password."""
    with protected_registry() as registry, protected_registry() as other:
        other.anonymous = True
        if redirected == "token":
            registry.token_at = f"http://{other.host}/token"
        else:
            registry.blobs_at = other.host
        assert fetch_blob(registry) == BLOB
    assert [headers.get("Authorization") for path, headers in other.seen if path.startswith("/token")] == [None]


def test_expired_token_is_renewed_despite_a_basic_challenge() -> None:
    """Harbor offers only Basic to a request whose token it rejects."""
    expected = Descriptor(digest(BLOB), len(BLOB), "")
    with protected_registry() as registry:
        registry.anonymous = True
        with closing(RegistryClient(reference.parse(f"{registry.host}/app"), Settings(), lambda _name: None)) as client:
            client.document(expected)
            registry.status, registry.refusals, registry.headers = 401, 1, {"WWW-Authenticate": 'Basic realm="r"'}
            assert client.document(expected) == BLOB
