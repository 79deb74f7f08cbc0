"""Certificates, join tokens and stored identities."""

import os
import threading
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from hypothesis import given
from hypothesis import strategies as st

from orch_agent.daemon.bootstrap import create_trust
from orch_proto import defaults
from orch_rpc import certificates, tokens
from orch_rpc.certificates import CertificateRole, Subject
from orch_rpc.errors import FailedPrecondition, InvalidArgument, Unauthenticated
from orch_rpc.identity import Identity, IdentitySource, IdentityStore
from support.rpc.servers import DAY_MS, TestCluster, now_unix_ms, store_with
from support.rpc.slow_keys import SLOW_CERTIFICATE, SLOW_REQUEST


def test_a_certificate_identifies_its_holder() -> None:
    """A certificate preserves the name, role, cluster and team of its subject."""
    cluster = TestCluster()
    identity = cluster.user("alice@example", CertificateRole.USER_DEPLOY, team="shop-")
    assert identity.facts.subject == Subject("alice@example", CertificateRole.USER_DEPLOY, "cluster1", "shop-")
    assert identity.facts.issuer_key_id == cluster.authority.key_id


def test_validity_is_backdated_and_capped_by_the_root() -> None:
    """A certificate is backdated by an hour and never outlives its root."""
    now = now_unix_ms() // 1000 * 1000
    authority = certificates.new_authority("c", now_unix_ms=now, lifetime_ms=10 * DAY_MS)
    request = certificates.new_request(certificates.new_key())
    subject = Subject("n", CertificateRole.WORKER, "c")
    short = certificates.facts(authority.issue(request, subject, lifetime_ms=DAY_MS, now_unix_ms=now))
    assert short.not_before_unix_ms == now - defaults.CERTIFICATE_BACKDATE_MS
    assert short.not_after_unix_ms == now + DAY_MS
    long = certificates.facts(authority.issue(request, subject, lifetime_ms=90 * DAY_MS, now_unix_ms=now))
    assert long.not_after_unix_ms == now + 10 * DAY_MS


def test_only_manager_certificates_have_the_server_name() -> None:
    """Only manager certificates contain the server name that clients verify."""
    cluster = TestCluster()

    def names(identity: Identity) -> list[str]:
        certificate = certificates.parse(identity.certificate_pem)
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return extension.value.get_values_for_type(x509.DNSName)

    assert names(cluster.manager("m1")) == ["m1.orch", "manager.orch"]
    assert names(cluster.worker("w1")) == ["w1.orch"]


def test_a_signing_request_cannot_choose_its_subject() -> None:
    """Only the key of a signing request is used, so a joining node cannot choose its identity."""
    cluster = TestCluster()
    key = certificates.new_key()
    request = certificates.new_request(key, "manager9")
    issued = cluster.authority.issue(
        request, Subject("worker7", CertificateRole.WORKER, "cluster1"), lifetime_ms=DAY_MS, now_unix_ms=now_unix_ms()
    )
    assert certificates.facts(issued).subject.name == "worker7"


def test_invalid_signing_requests_are_rejected() -> None:
    """Signing requests that are malformed, too large or for an unsupported key each get a specific error."""
    authority = TestCluster().authority
    subject = Subject("n", CertificateRole.WORKER, "c")

    def issue(request: bytes) -> None:
        authority.issue(request, subject, lifetime_ms=DAY_MS, now_unix_ms=now_unix_ms())

    rsa_request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .sign(rsa.generate_private_key(public_exponent=65537, key_size=2048), hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )
    with pytest.raises(InvalidArgument, match="not an EC P-256 key"):
        issue(rsa_request)
    with pytest.raises(InvalidArgument, match="not a certificate signing request"):
        issue(b"garbage")
    with pytest.raises(InvalidArgument, match="more than 65536 bytes"):
        issue(b"x" * 100_000)


@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_rejected_cleanly(foreign: bytes) -> None:
    """Parsing arbitrary bytes as a certificate or a token raises only InvalidArgument."""
    with pytest.raises(InvalidArgument):
        certificates.facts(foreign)
    with pytest.raises(InvalidArgument):
        tokens.parse_token(foreign.decode("latin-1"))


@given(st.integers(0, 2**256 - 1), st.text("0123456789abcdefghijklmnopqrstuvwxyz", min_size=25, max_size=25))
def test_tokens_round_trip(digest: int, secret: str) -> None:
    """Parsing a formatted token returns the original, for any digest."""
    token = tokens.JoinToken(f"{digest:064x}", secret)
    assert tokens.parse_token(f" {token.to_text()}\n") == token


def test_token_secrets_are_not_leaked() -> None:
    """The secret appears neither in a token's repr nor in the error for a malformed token."""
    token = tokens.JoinToken("ab" * 32, tokens.new_secret())
    assert token.secret not in repr(token)
    with pytest.raises(InvalidArgument) as caught:
        tokens.parse_token(token.to_text()[:-1])
    assert token.secret[:10] not in str(caught.value)
    assert not tokens.secrets_match("", "")


def test_repr_hides_private_keys() -> None:
    """Logging an identity, an authority or a new cluster's credentials reveals no private key."""
    cluster = TestCluster()
    trust = create_trust("c", "n")
    for text in (repr(cluster.manager()), repr(cluster.authority), repr(trust)):
        assert "PRIVATE" not in text


def test_an_identity_rejects_a_mismatched_key() -> None:
    """A mismatched key is rejected when the identity is created, not later during a handshake."""
    cluster = TestCluster()
    first, other = cluster.worker("a"), cluster.worker("b")
    with pytest.raises(InvalidArgument, match="does not match the private key"):
        Identity(first.certificate_pem, other.key_pem, first.roots_pem)


def test_an_expired_certificate_error_gives_advice() -> None:
    """The error says when the certificate expired, and that rejoining keeps the node's ID and volumes."""
    expired = TestCluster().expired_worker("w1")
    with pytest.raises(Unauthenticated) as caught:
        expired.check_valid()
    assert "cannot connect to the cluster as node w1: its certificate expired on 20" in str(caught.value)
    assert "join again with a token" in caught.value.advice
    assert "keeps its ID and its volumes" in caught.value.advice


# ---- on disk ---------------------------------------------------------------------------------------


def test_a_saved_identity_round_trips_and_is_private(tmp_path: Path) -> None:
    """A saved identity loads unchanged, is readable only by its owner, and leaves no other files behind."""
    cluster = TestCluster()
    identity = cluster.worker()
    store = store_with(tmp_path, cluster.worker())
    store.save(identity)
    assert store.load() == identity
    directory = store.directory.resolve()
    assert directory.stat().st_mode & 0o777 == 0o700
    assert {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()} == {
        "node.crt": 0o600,
        "node.key": 0o600,
        "root.crt": 0o600,
    }
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted(["certificates", directory.name])
    store.forget()
    assert store.load() is None
    assert list(tmp_path.iterdir()) == []


def test_the_last_identity_from_each_earlier_root_is_kept(tmp_path: Path) -> None:
    """Renewals from one root keep nothing. The kept keys are private, few, and deleted when the node leaves."""
    store, last = IdentityStore(tmp_path), []
    for cluster in (TestCluster() for _ in range(18)):
        store.save(cluster.worker())
        last.insert(0, cluster.worker())
        store.save(last[0])
    assert store.retired() == last[1:17]
    assert (tmp_path / "retired-certificates.json").stat().st_mode & 0o777 == 0o600
    store.forget()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_readers_never_see_half_an_identity(tmp_path: Path) -> None:
    """Readers always get a consistent identity while it is being replaced repeatedly."""
    cluster = TestCluster()
    both = [cluster.worker("a"), cluster.worker("b")]
    store = store_with(tmp_path, both[0])
    stop = threading.Event()

    def replace() -> None:
        for index in range(150):
            store.save(both[index % 2])
        stop.set()

    writer = threading.Thread(target=replace)
    writer.start()
    seen = set()
    while not stop.is_set():
        loaded = IdentityStore(tmp_path).load()
        assert loaded in both
        seen.add(loaded.name)
    writer.join()
    assert seen == {"a", "b"}


def test_a_failed_save_keeps_the_previous_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed write keeps the previous identity and leaves no temporary files."""
    cluster = TestCluster()
    store = store_with(tmp_path, cluster.worker("a"))

    def full(_descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", full)
        with pytest.raises(OSError, match="No space"):
            store.save(cluster.worker("b"))
    loaded = store.load()
    assert loaded is not None
    assert loaded.name == "a"
    assert len(list(tmp_path.iterdir())) == 2


def test_a_damaged_identity_is_reported(tmp_path: Path) -> None:
    """The error names the damaged file and gives advice. A running process keeps its current identity."""
    store = store_with(tmp_path, TestCluster().worker())
    errors: list[Exception] = []
    source = IdentitySource(store, errors.append)
    before = source.current()
    (store.directory / "node.key").unlink()
    with pytest.raises(FailedPrecondition, match=r"node\.key is missing; restore it .* leave --force and join"):
        store.load()
    assert source.current() is before
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "certificates").unlink()
    (tmp_path / "certificates").mkdir()
    with pytest.raises(FailedPrecondition, match="not a symbolic link"):
        store.load()
    assert source.current() is before
    assert len(errors) == 1


def test_other_kinds_of_keys_are_refused_before_they_are_loaded() -> None:
    """Loading one would let a worker stop the leader. It would then count as malformed."""
    request = certificates.new_request(certificates.new_key())
    with pytest.raises(InvalidArgument, match="the request's key is not an EC P-256 key"):
        certificates.request_matches_certificate(SLOW_REQUEST, b"")
    with pytest.raises(InvalidArgument, match="its key is not an EC P-256 key"):
        certificates.request_matches_certificate(request, SLOW_CERTIFICATE)
