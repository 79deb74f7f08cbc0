"""A secret that only builds use stays on the client."""

import pytest

from orch import StackFileError, edit_stack
from support.compose.loading import as_stored, load, problems

STACK = """
secrets: {token: {environment: TOKEN}}
services:
  app: {build: {secrets: [{source: token, target: id}]}}
"""
TOKEN = {"TOKEN": "user:password"}
USES = [
    "secrets: [token]",
    "x-orch: {secret_environment: {A: token}}",
    "x-orch: {routes: [{host: a.test, port: 80, basic_auth: token}]}",
    "x-orch: {routes: [{host: a.test, port: 80, certificate: token}]}",
]


def test_only_the_build_gets_it() -> None:
    loaded = load(STACK, env=TOKEN)
    assert not loaded.spec.secrets
    assert (loaded.builds[0].secrets, loaded.builds[0].secret_problems) == ({"id": b"user:password"}, ())


@pytest.mark.parametrize("source", ["environment: TOKEN", "file: gone", "file: ''"])
def test_missing_content_concerns_only_the_build(source: str) -> None:
    app, other = load(STACK.replace("environment: TOKEN", source) + "  other: {build: .}").builds
    assert app.secret_problems[0].startswith("a.yml:2: secrets.token.")
    assert not other.secret_problems


@pytest.mark.parametrize("use", USES)
def test_it_is_stored_and_required_if_a_service_uses_it(use: str) -> None:
    text = f"{STACK}  web: {{image: web, {use}}}"
    assert [secret.data for secret in load(text, env=TOKEN).spec.secrets] == [b"user:password"]
    assert "the variable TOKEN is not set" in problems(text)[0]
    with pytest.raises(StackFileError, match="shop_token has no content"):
        edit_stack(as_stored(load(STACK, env=TOKEN)), files={"a.yml": text})
    assert edit_stack(as_stored(load(text, env=TOKEN))).spec.kept_secrets == ["shop_token"]


def test_profiles_decide_who_uses_it() -> None:
    """An inactive build does not turn it into an unused secret, which would be stored."""
    text = STACK.replace("app: {", "app: {profiles: [a], ") + "  db: {image: db}\n"
    text += "  web: {image: web, profiles: [b], secrets: [token]}"
    assert not load(text).spec.secrets
    assert not load(text, env=TOKEN, profiles=frozenset("a")).spec.secrets
    assert load(text, env=TOKEN, profiles=frozenset("b")).spec.secrets


def test_the_editor_needs_no_stored_content() -> None:
    """An edit builds nothing, and the release has not stored the secret's value."""
    stored = as_stored(load(STACK, env=TOKEN))
    assert edit_stack(stored).spec == stored.running
    assert TOKEN["TOKEN"] not in str(stored)
