"""Query parameters mean the same on every endpoint, and nothing unsupported is accepted silently."""

import pytest

from support.docker.clients import ApiClient


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("/networks", "type"),
        ("/networks", "dangling"),
        ("/services", "mode"),
        ("/nodes", "role"),
        ("/containers/json", "status"),
    ],
)
def test_misspelt_filter_is_refused(api: ApiClient, path: str, key: str) -> None:
    """A typo is an error instead of a wrong list."""
    assert api.request("GET", path, filters={key: ["ture"]}).status == 400


def test_name_filter_is_a_regular_expression(api: ApiClient) -> None:
    """As in Docker, it can have anchors, wildcards and alternatives."""
    assert {item["Name"] for item in api.get("/networks", filters={"name": ["^(h.st|none)$"]})} == {"host", "none"}


def test_time_beyond_64_bits(api: ApiClient) -> None:
    """A stream of events that begins in the far future stays open and silent."""
    with api.connect() as client:
        client.sendall(b"GET /events?since=999999999999 HTTP/1.1\r\nHost: x\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 200")
        client.settimeout(0.2)
        with pytest.raises(TimeoutError):
            client.recv(1)


def test_unsupported_container_command(api: ApiClient) -> None:
    """The status is not 404, which clients would take for a missing container."""
    assert api.request("GET", "/containers/any/attach/ws").status == 501
