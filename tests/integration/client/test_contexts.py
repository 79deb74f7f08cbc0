"""Remote access from the command line: contexts, tokens and user certificates."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from orch import OrchError
from orch._connection.contexts import Context, ContextStore
from orch._connection.targets import find_target
from orch_rpc.certificates import CertificateRole
from orch_rpc.identity import Identity
from orch_rpc.tokens import JoinToken
from support.cli.fake_control import orch
from support.rpc.real_manager import RealManager, with_manager
from support.rpc.servers import DAY_MS, TestCluster

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def config_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Provides an empty configuration directory."""
    monkeypatch.setenv("ORCH_CONFIG", str(tmp_path / "config"))
    monkeypatch.delenv("ORCH_HOST", raising=False)
    monkeypatch.delenv("ORCH_CONTEXT", raising=False)
    return tmp_path / "config"


def context_of(name: str, identity: Identity, *endpoints: str) -> Context:
    parts = (identity.certificate_pem, identity.key_pem, identity.roots_pem)
    certificate, key, roots = (part.decode() for part in parts)
    return Context(name, endpoints or ("10.0.0.5:2377",), certificate, key, roots, "", identity.facts.not_after_unix_ms)


def test_an_admin_hands_out_a_certificate_that_works_elsewhere(tmp_path: Path) -> None:
    """A context from `user create` can be imported and used remotely, within the limits of its role."""

    async def scenario(manager: RealManager) -> None:
        host = f"unix://{manager.socket}"
        file = tmp_path / "rita.orch-context"
        refused = await orch("--host", host, "user", "create", "default", "--role", "read", "-o", str(file))
        assert (refused.status, (await orch("--host", host, "user", "ls", "-q")).out) == (1, "")
        created = await orch("--host", host, "user", "create", "rita", "--role", "read", "-o", str(file))
        assert created.status == 0, created.err
        assert file.stat().st_mode & 0o777 == 0o600
        assert "PRIVATE KEY" not in created.out + created.err
        imported = await orch("context", "import", "prod", str(file))
        assert (imported.status, imported.out) == (0, "prod\n"), imported.err
        assert "--replace" in (await orch("context", "import", "prod", str(file))).err
        assert "join tokens" not in manager.log.read_text()
        assert (await orch("context", "use", "prod")).status == 0
        nodes = await orch("node", "ls", "-q")
        assert (nodes.status, nodes.out) == (0, "manager1\n"), nodes.err
        removed = await orch("stack", "rm", "shop")
        assert removed.status == 1
        assert "user rita (read) may not do this" in removed.err
        token = await orch("cluster", "token", "worker")
        assert "allowed callers: users with the admin role, root on a manager's host" in token.err
        listed = await orch("context", "ls", "--format", "{{.Id}} {{.Endpoint}} {{.User}} {{.Error}}")
        assert f"prod {manager.address} rita (read)" in listed.out
        audited = manager.log.read_text()
        assert 'caller=local action="add user rita with the role read" method=CA/IssueUserCertificate' in audited
        assert 'caller="user rita (read)" action="remove stack shop" method=Control/RemoveStack' in audited

    with_manager(tmp_path, scenario)


def test_a_host_may_be_an_address_or_the_name_of_a_context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """ORCH_HOST accepts a context name, or tcp://HOST:PORT with the certificate of a matching context."""

    async def scenario(manager: RealManager) -> None:
        admin = await manager.add_user("anna", "admin")
        # The context's first manager is unreachable, so the next one is tried.
        ContextStore().save(context_of("prod", admin, "127.0.0.1:1", str(manager.address)))
        for host in ("prod", f"tcp://{manager.address}"):
            monkeypatch.setenv("ORCH_HOST", host)
            assert (await orch("node", "ls", "-q")).out == "manager1\n"
        monkeypatch.delenv("ORCH_HOST")
        monkeypatch.setenv("ORCH_CONTEXT", "prod")
        assert (await orch("context", "inspect", "-f", "{{.Name}}")).out == "prod\n"
        shown = await orch("cluster", "token", "manager", "-q")
        root = manager.trust.root_ca
        assert shown.out == f"{JoinToken(root.certificate_digest, root.join_tokens.manager).to_text()}\n", shown.err
        rotated = await orch("cluster", "token", "manager", "--rotate", "-q")
        assert rotated.out not in ("", shown.out)
        assert (await orch("cluster", "ca")).out.encode() == manager.cluster.roots_pem
        assert "no rotation is in progress" in (await orch("cluster", "ca", "--status")).out
        # Commands for the local node do not work remotely.
        local = await orch("node", "info")
        assert "this command must run on the node itself" in local.err

    with_manager(tmp_path, scenario)


def test_a_context_that_cannot_be_used_says_why(tmp_path: Path) -> None:
    """Expired, foreign and unreachable contexts each produce a specific error with advice."""

    async def scenario(manager: RealManager) -> None:
        store = ContextStore()
        expired = manager.cluster.user("old", CertificateRole.USER_ADMIN, lifetime_ms=DAY_MS, age_ms=2 * DAY_MS)
        store.save(context_of("expired", expired, str(manager.address)))
        foreign = TestCluster("cluster2").user("eve", CertificateRole.USER_ADMIN)
        store.save(context_of("foreign", foreign, str(manager.address)))
        store.save(context_of("gone", manager.cluster.user("anna", CertificateRole.USER_ADMIN), "127.0.0.1:1"))
        for name, why, advice in (
            ("expired", "the certificate expired on", "orch user create"),
            ("foreign", "the manager's certificate belongs to another cluster", "check the address"),
            ("gone", "127.0.0.1:1: Connection refused", "orch context inspect shows the addresses"),
        ):
            result = await orch("--host", name, "node", "ls")
            assert result.status == 1
            assert why in result.err
            assert advice in result.err
        listed = await orch("context", "ls", "--format", "{{.Id}}: {{.Error}}")
        assert "expired: the certificate expired on" in listed.out
        no_such = await orch("--host", "nowhere", "node", "ls")
        assert "neither an address nor the name of a context" in no_such.err

    with_manager(tmp_path, scenario)


def test_a_context_can_be_exported_and_imported(tmp_path: Path, config_directory: Path) -> None:
    """An exported context can be imported under any name. Keys stay private, and nothing is overwritten."""

    async def scenario() -> None:
        identity = TestCluster().user("anna", CertificateRole.USER_DEPLOY, team="shop")
        for part, content in (
            ("cert", identity.certificate_pem),
            ("key", identity.key_pem),
            ("ca", identity.roots_pem),
        ):
            (tmp_path / part).write_bytes(content)
        files = [word for part in ("cert", "key", "ca") for word in (f"--{part}-file", str(tmp_path / part))]
        created = await orch("context", "create", "one", "--endpoint", "tcp://10.0.0.5", "--endpoint", "m2:9", *files)
        assert created.status == 0, created.err
        stored = config_directory / "contexts" / "one.json"
        assert (stored.stat().st_mode & 0o777, stored.parent.stat().st_mode & 0o777) == (0o600, 0o700)
        file = tmp_path / "out"
        assert (await orch("context", "export", "one", str(file))).status == 0
        assert file.stat().st_mode & 0o777 == 0o600
        assert "it already exists" in (await orch("context", "export", "one", str(file))).err
        assert (await orch("context", "import", "two", str(file))).status == 0
        assert "already" in (await orch("context", "import", "two", str(file))).err
        (shown,) = json.loads((await orch("context", "inspect", "two")).out)
        assert shown["Endpoints"] == ["10.0.0.5:2377", "m2:9"]
        assert (shown["User"], shown["Role"], shown["Team"]) == ("anna", "deploy", "shop")
        assert "PRIVATE" not in json.dumps(shown)
        await orch("context", "use", "two")
        assert "it is in use" in (await orch("context", "rm", "two")).err
        await orch("context", "use", "default")
        assert (await orch("context", "rm", "two", "one")).out == "two\none\n"

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "text", ["", "{}", "[]", '{"orch_context": 2}', '{"orch_context": 1, "name": "x", "endpoints": []}', "\x00"]
)
def test_invalid_context_files_are_rejected(tmp_path: Path, text: str) -> None:
    """Importing an invalid file fails and stores nothing."""
    (tmp_path / "file").write_text(text)

    async def scenario() -> None:
        result = await orch("context", "import", "x", str(tmp_path / "file"))
        assert result.status == 1
        assert "cannot read the context in" in result.err
        assert ContextStore().names() == []

    asyncio.run(scenario())


def test_damaged_and_missing_contexts_are_reported(config_directory: Path) -> None:
    """`context ls` shows why a context is unusable, and `context rm` continues after a missing one."""
    (config_directory / "contexts").mkdir(parents=True)
    (config_directory / "contexts" / "broken.json").write_text("{")

    async def scenario() -> None:
        assert "broken: it is not valid JSON" in (await orch("context", "ls", "--format", "{{.Id}}: {{.Error}}")).out
        removed = await orch("context", "rm", "gone", "broken")
        assert (removed.status, removed.out) == (1, "broken\n")

    asyncio.run(scenario())


def test_deeply_nested_context_is_damaged(config_directory: Path) -> None:
    """A file that exhausts the JSON parser counts as damaged, and does not hide the other contexts."""
    (config_directory / "contexts").mkdir(parents=True)
    (config_directory / "contexts" / "deep.json").write_text("[" * 100_000)
    assert ContextStore().load_intact() == []


def test_context_with_the_wrong_key_is_explained(tmp_path: Path) -> None:
    """The error blames the credentials, and not the network."""

    async def scenario(manager: RealManager) -> None:
        context = context_of("prod", manager.cluster.worker(), str(manager.address))
        ContextStore().save(replace(context, key=TestCluster().worker().key_pem.decode()))
        assert "do not match" in (await orch("--host", "prod", "node", "ls")).err

    with_manager(tmp_path, scenario)


def test_context_names_cannot_escape_the_directory(config_directory: Path) -> None:
    """A context name cannot be a path."""
    for name in ("../x", "a/b", "", ".hidden", "default"):
        with pytest.raises(OrchError):
            ContextStore().load(name)
    config_directory.mkdir(exist_ok=True)
    (config_directory / "current").write_text("gone\n")
    with pytest.raises(OrchError, match="there is no context 'gone'"):
        find_target()
