"""A browser signs in to a protected host through the real oauth2-proxy."""

import hashlib
from base64 import b64encode

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import Lab, service
from support.docker.clients import installed_client
from support.docs.stand_ins import program_layer
from support.web.browser import find_chromium, running_browser

pytestmark = [pytest.mark.local_ca, pytest.mark.guarantee("HTTPS is automatic")]

HOST = "wiki.example.com"
#: It needs a provider, which it never contacts: the user has a password.
OPTIONS = (
    "--provider=github --client-id=x --client-secret=x --email-domain=* --htpasswd-file=/users --reverse-proxy "
    f"--http-address=0.0.0.0:4180 --upstream=static://202 --set-xauthrequest --cookie-secret={'x' * 32}"
)


@pytest.mark.slow
def test_a_browser_signs_in(lab: Lab) -> None:
    """It returns to its page, and its session counts on every node. Without the forward-auth service, it gets 503."""
    if find_chromium() is None:
        pytest.skip("Chromium is missing (Debian: chromium-headless-shell)")
    image = lab.playground.folder / "login"
    image.mkdir()
    (image / "root.tar").write_bytes(program_layer({"login": str(installed_client("oauth2-proxy", "oauth2-proxy"))}))
    (image / "users").write_bytes(b"ann:{SHA}" + b64encode(hashlib.sha1(b"example", usedforsecurity=False).digest()))
    (image / "Dockerfile").write_text('FROM scratch\nADD root.tar /\nCOPY users /users\nENTRYPOINT ["/bin/login"]\n')
    lab.playground.orch("image", "build", "--tag", "login:1", str(image))
    login = service({"host": HOST, "path": "/oauth2", "port": 4180}) | {"image": "login:1", "command": OPTIONS}
    del login["healthcheck"]
    lab.deploy(
        "wiki",
        web=service({"host": HOST, "forward_auth": f"{HOST}/oauth2/check", "public_paths": ["/oauth2"]}),
        login=login,
    )
    sites = lab.sites(HOST)
    wait_for(lambda: all(site.post().status == 403 for site in sites), "the page of the forward-auth service")

    with running_browser(f"--host-resolver-rules=MAP {HOST} {sites[-1].address}, MAP * ~NOTFOUND") as browser:
        page = browser.new_page(ignore_https_errors=True, extra_http_headers={"X-Auth-Request-User": "root"})
        page.goto(f"https://{HOST}/notes?page=2")
        page.fill("[name=username]", "ann")
        page.fill("[name=password]", "example")
        page.press("[name=password]", "Enter")
        expect(page.locator("body")).to_contain_text("x-auth-request-user: ann")
        assert page.url == f"https://{HOST}/notes?page=2"
        assert "user: root" not in page.content()
        session = {"Cookie": "; ".join(f"{each['name']}={each['value']}" for each in page.context.cookies())}
    assert all(site.post(headers=session).seen("X-Auth-Request-User") == ["ann"] for site in sites)

    lab.playground.orch("stack", "stop", "wiki", "login")
    wait_for(lambda: all(site.post(headers=session).status == 503 for site in sites), "all nodes to deny the session")
