"""Signing in to the web UI, with a real manager and a real gateway process."""

import asyncio
import os
import signal
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from orch import (
    Client,
    Context,
    ContextStore,
    LocalSockets,
    NotFound,
    PermissionDenied,
    Principal,
    ResourceExhausted,
    Unauthenticated,
    UserRole,
    connect,
)
from orch_agent.gateway.activation import GatewayActivator, gateway_command
from orch_agent.gateway.node_sockets import open_node_sockets
from orch_agent.gateway.web_ui_socket import WebUiOptions, WebUiSocket
from orch_agent.host.accounts import Account
from orch_gateway.web.routes import ROUTES
from orch_proto import defaults
from orch_rpc.addresses import Address
from orch_rpc.certificates import new_key, new_request
from orch_support.clock import now_unix_ms
from support.cli.fake_control import orch
from support.docker.web_ui_browser import Browser
from support.free_ports import free_ports
from support.polling import until
from support.rpc.real_manager import RealManager, with_manager

USERS = {"rita": ("read", ""), "dave": ("deploy", "blog"), "lena": ("deploy", "shop"), "anna": ("admin", "")}
SIGNED_OUT = 4401


async def close_code(page: Any) -> int:
    async for _ in page:
        pass
    return int(page.close_code)


class Site:
    """A manager, and its web UI as orchd serves it."""

    def __init__(self, manager: RealManager, admin: Client, browser: Browser, listener: WebUiSocket) -> None:
        self.manager, self.admin, self.browser, self.listener = manager, admin, browser, listener

    async def user(self, name: str, **fields: Any) -> Context:
        role, team = USERS[name]
        if team and not any(summary.team.name == team for summary in await self.admin.teams.list()):
            await self.admin.teams.create(team)
        user = await self.manager.add_user(name, role, team=team, **fields)
        pems = (each.decode() for each in (user.certificate_pem, user.key_pem, user.roots_pem))
        return Context(name, (str(self.manager.address),), *pems)

    async def audit(self) -> set[tuple[str, str, str]]:
        """Returns what came through the web UI."""
        records = [each async for page in self.admin.cluster.audit_log() for each in page.records]
        return {(each.caller, each.action, each.outcome) for each in records if each.address.endswith(" (web UI)")}


def with_site(
    directory: Path, scenario: Callable[[Site], Awaitable[None]], options: WebUiOptions | None = None
) -> None:
    web_ui = options or WebUiOptions(Address("127.0.0.1", free_ports(1)))

    async def run(manager: RealManager) -> None:
        command = [*gateway_command(directory, ["one"], "info"), *web_ui.gateway_arguments(directory)]
        command = ["sh", "-c", 'echo $$ >"$0"; exec "$@"', str(directory / "pid"), *command]
        gateway = GatewayActivator(command, Account(), directory)
        open_node_sockets(gateway, directory, "", None)
        listener = WebUiSocket(gateway, directory, web_ui)
        listener.open("127.0.0.1")
        trust = aiohttp.TCPConnector(ssl=ssl.create_default_context(cadata=manager.trust.identity.roots_pem.decode()))
        async with (
            gateway.running(),
            connect(str(manager.socket)) as admin,
            aiohttp.ClientSession(connector=trust) as http,
            AsyncExitStack() as sockets,
        ):
            await scenario(Site(manager, admin, Browser(http, await admin.web_ui.url(), sockets), listener))

    with_manager(directory, run)


async def code_of(context: Context, user: str = "") -> str:
    async with connect(context) as client:
        return await client.web_ui.issue_code(user)


@pytest.mark.slow
def test_every_role_signs_in_once_and_out_for_good(tmp_path: Path) -> None:
    """A code gives its user's rights and no more, works once, and all of it is audited under that user's name."""

    async def scenario(site: Site) -> None:
        browser, pages, tokens = site.browser, {}, {}
        for name, (role, team) in USERS.items():
            context = await site.user(name)
            tokens[name] = await browser.sign_in(code := await code_of(context))
            assert (await browser.post("/sign-in", {"code": code}))[0] == 401
            assert (await browser.open(code))[1] == SIGNED_OUT, "a code is not a token"
            pages[name], user = await browser.open(tokens[name])
            assert user == {"name": name, "role": role, "team": team}
            await is_kept_to_its_role(pages[name], UserRole(role))
            async with connect(context) as client:
                assert not (await client.cluster.get()).web_ui_sessions
                if role != "admin":
                    with pytest.raises(PermissionDenied):
                        await client.web_ui.issue_code("rita")
        assert (await browser.open(await browser.sign_in(await code_of(context, "rita"))))[1]["role"] == "read"
        local = (await browser.open(await browser.sign_in(await site.admin.web_ui.issue_code())))[1]
        assert (local["name"].partition(":")[0], local["role"]) == ("local", "admin")
        assert (await browser.post("/sign-in", {"code": "0" * 32}))[0] == 401
        with pytest.raises(PermissionDenied, match="no certificate"):
            await LocalSockets(tmp_path).client(Principal("task:web.1", UserRole.ADMIN)).web_ui.issue_code()
        with pytest.raises(NotFound):
            await site.admin.web_ui.issue_code(local["name"])

        unused = await site.admin.web_ui.issue_code("dave")
        assert (await browser.post("/sign-out", {"token": tokens["rita"]}))[0] == 200
        await site.admin.cluster.remove_user("dave")
        await site.manager.add_user("lena", "read")
        for name in ("rita", "dave", "lena"):
            assert await close_code(pages[name]) == SIGNED_OUT
            assert (await browser.open(tokens[name]))[1] == SIGNED_OUT
        assert (await browser.post("/sign-in", {"code": unused}))[0] == 401
        assert (await browser.open(tokens["anna"]))[1]["name"] == "anna"
        assert await site.audit() >= {
            ("user lena (deploy, team shop)", "sign in", "OK"),
            ("user rita (read)", "sign in", "UNAUTHENTICATED"),
            ("user rita (read)", "sign out", "OK"),
            ("user rita (read)", "request shell in the web UI", "REJECTED"),
            (f"user {local['name']} (admin)", "sign in", "OK"),
            ("anonymous", "sign in", "UNAUTHENTICATED"),
        }
        await refuses_hostile_requests(site, tokens["anna"])

    with_site(tmp_path, scenario)


async def is_kept_to_its_role(page: Any, role: UserRole) -> None:
    denied = [name for name, route in ROUTES.items() if not role.includes(route.role)]
    for number, name in enumerate(denied, 2):
        await page.send_json({"id": number, "call": name})
        while (answer := await page.receive_json())["id"] != number:
            pass
        assert answer["error"]["kind"] == "PermissionDenied"


async def refuses_hostile_requests(site: Site, token: str) -> None:
    browser, http = site.browser, site.browser.http
    code = await site.admin.web_ui.issue_code()
    for origin in ("", "null", "http://evil.example", "http://127.0.0.1:8080", browser.url + "0"):
        for path, body in (("/sign-in", {"code": code}), ("/sign-out", {"token": token})):
            assert (await browser.post(path, body, Origin=origin))[0] == 403
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.ws_connect(f"{browser.url}/socket", origin=origin or None)
    for host in ("evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "evil.example@localhost", "["):
        assert (await browser.post("/sign-in", {"code": code}, Host=host, Origin=f"http://{host}"))[0] in (400, 421)
    for hostile in (None, [], 7, "code", {"code": 7}, {"code": "\ud800"}, {"code": "a" * 200}, {"token": token}):
        assert (await browser.post("/sign-in", hostile))[0] == 400
    assert (await browser.post("/sign-in", {"code": "a" * 2000}))[0] == 413
    tunnel = {"Host": "localhost:9999", "Origin": "http://localhost:9999"}
    assert (await browser.post("/sign-in", {"code": code}, **tunnel))[0] == 200, "no refusal has used up the code"

    for first in ('{"id": 1, "call": "state"}', "[" * 1000, "{}"):
        async with http.ws_connect(f"{browser.url}/socket", origin=browser.url) as page:
            await page.send_str(first)
            assert (await page.receive()).type is aiohttp.WSMsgType.CLOSE
    async with http.ws_connect(f"{browser.url}/socket", origin=browser.url) as page:
        await page.send_str("a" * 10_000)
        assert await close_code(page) == aiohttp.WSCloseCode.ABNORMAL_CLOSURE, "it is cut off, not read"
    page, _ = await browser.open(token)
    await page.send_json({"id": 2, "call": "unknown", "arguments": {"text": "a" * 500_000}})
    while (await page.receive_json())["id"] != 2:
        pass
    for path in ("/_ping", "/v1.44/services", "/%2e%2e/app.py", "/..%2fapp.py", "//etc/passwd", "/session.js%00"):
        async with http.get(browser.url + path) as response:
            assert response.status == 404
            assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    async with http.get(f"{browser.url}/session.js") as response:
        assert (response.content_type, response.headers["Content-Encoding"]) == ("text/javascript", "gzip")
    async with http.get(response.url, headers={"If-None-Match": response.headers["ETag"]}) as response:
        assert (response.status, response.headers["Cache-Control"]) == (304, "no-cache")
    docker = aiohttp.UnixConnector(str(site.manager.directory / "docker.sock"))
    async with aiohttp.ClientSession(connector=docker) as api, api.get("http://localhost/session.js") as response:
        assert response.status == 404


@pytest.mark.long
def test_sessions_outlast_the_gateway_but_not_their_certificate(tmp_path: Path) -> None:
    """Expiry closes an open page, a restart of the gateway signs no one out, and demotion closes the port."""

    async def scenario(site: Site) -> None:
        browser = site.browser
        token = await browser.sign_in(await site.admin.web_ui.issue_code())
        page, user = await browser.open(token)
        killer = await asyncio.create_subprocess_exec("sh", "-c", 'kill -9 "$(cat "$0")"', str(tmp_path / "pid"))
        await killer.wait()
        assert await close_code(page) != SIGNED_OUT
        brief = await site.user("rita", lifetime_ms=8000)
        assert await close_code((await browser.open(await browser.sign_in(await code_of(brief))))[0]) == SIGNED_OUT
        page, again = await browser.open(token)
        assert again == user
        await site.admin.cluster.remove_user(user["name"])
        assert await close_code(page) == SIGNED_OUT

        page, _ = await browser.open(await browser.sign_in(await site.admin.web_ui.issue_code()))
        site.listener.close()
        assert await close_code(page) != SIGNED_OUT
        assert await site.admin.web_ui.url() == ""
        with pytest.raises(aiohttp.ClientConnectionError):
            await browser.open(token)

    with_site(tmp_path, scenario)


@pytest.mark.long
def test_floods_are_limited_and_lock_no_one_out(tmp_path: Path) -> None:
    """Idle connections make way for new ones, and guesses, codes and sessions have limits."""

    async def scenario(site: Site) -> None:
        browser, port = site.browser, int(site.browser.url.rpartition(":")[2])
        token = await browser.sign_in(await site.admin.web_ui.issue_code())
        page, _ = await browser.open(token)
        async with AsyncExitStack() as stack:
            idle = [
                await asyncio.open_connection("127.0.0.1", port)
                for _ in range(defaults.WEB_UI_ANONYMOUS_CONNECTIONS + 9)
            ]
            for _, writer in idle:
                stack.callback(writer.close)
            await until(idle[0][0].at_eof)
            await browser.sign_in(await site.admin.web_ui.issue_code())
        guesses = [browser.post("/sign-in", {"code": "0"}) for _ in range(2 * defaults.SIGN_IN_ATTEMPTS)]
        assert {status for status, _ in await asyncio.gather(*guesses)} == {401, 429}
        assert "data" in await page.receive_json()
        async with connect(await site.user("rita")) as rita:
            oldest = await rita.web_ui.issue_code()
            many = (rita.web_ui.issue_code() for _ in range(2 * defaults.SIGN_IN_ATTEMPTS))
            assert any(
                isinstance(each, ResourceExhausted) for each in await asyncio.gather(*many, return_exceptions=True)
            )
            with pytest.raises(Unauthenticated):
                await rita.web_ui.sign_in(oldest)
        assert (await browser.open(token))[1]["role"] == "admin"

    with_site(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("has_files", [False, True])
def test_tls_and_a_proxy(tmp_path: Path, *, has_files: bool) -> None:
    """Off loopback the web UI speaks only TLS, with a certificate that stays the same, and accepts its public URL."""
    port, files = free_ports(1), (str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"))
    options = WebUiOptions(Address("0.0.0.0", port), "https://orch.example", files if has_files else ())

    async def scenario(site: Site) -> None:
        key = new_key()
        issued = site.manager.cluster.authority.issue_server(
            new_request(key), ["127.0.0.1"], lifetime_ms=600_000, now_unix_ms=now_unix_ms()
        )
        (tmp_path / "cert.pem").write_bytes(issued)
        (tmp_path / "key.pem").write_bytes(key)
        site.listener.open("127.0.0.1")  # It copies the files at once, and otherwise only after some seconds.
        assert site.browser.url == "https://orch.example"
        browser = Browser(site.browser.http, f"https://127.0.0.1:{port}", site.browser.sockets)
        first = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))
        assert (first == issued.decode()) == has_files
        killer = await asyncio.create_subprocess_exec("sh", "-c", 'kill -9 "$(cat "$0")"', str(tmp_path / "pid"))
        await killer.wait()
        for headers in ({}, {"Origin": options.url}, {"Origin": options.url, "Host": "orch.example"}):
            assert (await browser.post("/sign-in", {"code": await site.admin.web_ui.issue_code()}, **headers))[0] == 200
        assert await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port)) == first
        with pytest.raises(aiohttp.ClientError):
            await browser.http.get(f"http://127.0.0.1:{port}/")

    with_site(tmp_path, scenario, options)


@asynccontextmanager
async def local_web_ui(site: Site, *words: str) -> AsyncIterator[tuple[Browser, str]]:
    """Runs a command that serves the web UI, and yields a browser for it and the code."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "orch_cli.main", *words, "--no-browser"),
        stdout=asyncio.subprocess.PIPE,
        env={"ORCH_CONFIG": str(site.manager.directory / "config")},
    )
    try:
        assert process.stdout is not None
        url, _, code = (await process.stdout.readline()).decode().strip().partition("/#code=")
        assert url.startswith("http://127.0.0.1:")
        assert url != site.browser.url
        yield Browser(site.browser.http, url, site.browser.sockets), code
    finally:
        process.send_signal(signal.SIGINT)
        await process.communicate()
    assert process.returncode == 0


@pytest.mark.long
def test_a_local_web_ui_serves_only_its_user(tmp_path: Path) -> None:
    """A remote context is served locally. Others' codes and tokens fail there, and its sessions end with it."""

    async def scenario(site: Site) -> None:
        ContextStore(tmp_path / "config").save(await site.user("anna"))
        rita = await site.user("rita")
        foreign = await site.browser.sign_in(await code_of(rita))
        async with local_web_ui(site, "--host", "anna", "ui") as (browser, code):
            token = await browser.sign_in(code)
            assert (await browser.open(token))[1]["name"] == "anna"
            assert (await browser.post("/sign-in", {"code": await code_of(rita)}))[0] == 401
            assert (await browser.open(foreign))[1] == SIGNED_OUT
            await browser.post("/sign-out", {"token": foreign})
        assert (await site.browser.open(foreign))[1]["name"] == "rita"
        assert (await site.browser.open(token))[1] == SIGNED_OUT
        assert ("user anna (admin)", "sign in", "OK") in await site.audit()
        async with local_web_ui(site, "--host", "anna", "ui", "--local") as (browser, code):
            page, _ = await browser.open(await browser.sign_in(code))
            await site.admin.cluster.remove_user("anna")
            assert await close_code(page) == SIGNED_OUT

    with_site(tmp_path, scenario)


@pytest.mark.long
def test_a_busy_port_gets_no_code(tmp_path: Path) -> None:
    """While another program has the web UI's port, `orch ui` serves the web UI itself.

    The manager takes the port later.
    """
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]

        async def scenario(site: Site) -> None:
            host = f"unix://{site.manager.socket}"
            async with local_web_ui(site, "--host", host, "ui") as (browser, code):
                assert (await browser.open(await browser.sign_in(code)))[1]["role"] == "admin"
            other.close()
            await until((tmp_path / "page.url").exists)
            shown = await orch("--host", host, "ui", "--no-browser")
            assert shown.out.startswith(f"http://127.0.0.1:{port}/#code=")
            assert f"ssh -N -L {port}:127.0.0.1:{port} " in shown.err

            environment = {
                "HOME": str(tmp_path),
                "PATH": os.defpath,
                "BROWSER": f"sh -c 'echo $0 >{tmp_path}/opened' %s",
            }
            command = (sys.executable, "-m", "orch_cli.main", "--host", host, "ui")
            process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=environment)
            link = (await process.communicate())[0].decode().strip()
            await until(lambda: (tmp_path / "opened").exists() and "\n" in (tmp_path / "opened").read_text())
            (file,) = await asyncio.to_thread(lambda: list(tmp_path.glob("orch-ui-*.html")))
            assert (tmp_path / "opened").read_text() == f"{file.as_uri()}\n", "the code is in no argument"
            assert (link in file.read_text(), file.stat().st_mode & 0o777) == (True, 0o600)

        with_site(tmp_path, scenario, WebUiOptions(Address("127.0.0.1", port)))
