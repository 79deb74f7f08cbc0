import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_images import reference
from orch_images.errors import InvalidReference

HEX = "a" * 64


@pytest.mark.parametrize(
    "text", ["web", "web:latest", "library/web", "docker.io/web", "docker.io/library/web:latest", "index.docker.io/web"]
)
def test_one_image_has_one_canonical_name(text: str) -> None:
    """All spellings of a name in the default registry are equivalent."""
    parsed = reference.parse(text)
    assert parsed.canonical == "docker.io/library/web:latest"
    assert parsed.familiar == "web:latest"


@pytest.mark.parametrize(
    ("text", "canonical", "familiar"),
    [
        ("me/web:1.0", "docker.io/me/web:1.0", "me/web:1.0"),
        ("localhost/web", "localhost/web:latest", "localhost/web:latest"),
        ("host:5000/a/b/c:x", "host:5000/a/b/c:x", "host:5000/a/b/c:x"),
        ("[::1]:5000/web", "[::1]:5000/web:latest", "[::1]:5000/web:latest"),
        (f"web@sha256:{HEX}", f"docker.io/library/web@sha256:{HEX}", f"web@sha256:{HEX}"),
        (f"web:1@sha256:{HEX}", f"docker.io/library/web:1@sha256:{HEX}", f"web:1@sha256:{HEX}"),
        ("a.b/c", "a.b/c:latest", "a.b/c:latest"),
        ("a__b/c-d.e", "docker.io/a__b/c-d.e:latest", "a__b/c-d.e:latest"),
    ],
)
def test_names_are_normalised_like_docker(text: str, canonical: str, familiar: str) -> None:
    """Defaults follow Docker's rules, and the short form parses to the same reference."""
    parsed = reference.parse(text)
    assert (parsed.canonical, parsed.familiar) == (canonical, familiar)
    assert reference.parse(familiar) == parsed


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "Web",
        "web:",
        "web:-x",
        "a//b",
        "/web",
        "web/",
        "web@sha256:12",
        "a_-b",
        "..",
        "a/../b",
        "x" * 300,
        "we b",
    ],
)
def test_invalid_name_is_rejected_with_advice(text: str) -> None:
    """The error quotes the malformed name and says what to write instead."""
    with pytest.raises(InvalidReference, match=r"invalid image reference .*;"):
        reference.parse(text)


@given(st.text(max_size=80))
def test_any_text_is_a_name_or_rejected(text: str) -> None:
    """Parsing raises only InvalidReference, and valid names round-trip."""
    try:
        parsed = reference.parse(text)
    except InvalidReference:
        return
    assert reference.parse(parsed.canonical) == parsed
    assert reference.parse(parsed.familiar) == parsed
