"""Creates and reads keys, signing requests and certificates, all in PEM format.

orch uses only EC P-256 keys and SHA-256, so there is nothing to negotiate. The subject identifies the holder: CN is the
node ID or user name, OU the role and O the cluster ID (SwarmKit: ca/certificates.go).
"""

import datetime as dt
import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, override

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, PublicKeyAlgorithmOID

from orch_model.access.certificate_roles import TEAM_URI
from orch_model.access.certificate_roles import CertificateRole as CertificateRole  # noqa: PLC0414 -- re-exported
from orch_proto import defaults
from orch_rpc.channels import MANAGER_SERVER_NAME
from orch_rpc.errors import InvalidArgument

_NODE_DOMAIN: Final = "orch"
_MAX_PEM_BYTES: Final = 64 * 1024  # enough for a bundle of dozens of certificates
_CURVE: Final = ec.SECP256R1
#: The exceptions that `cryptography` raises for malformed certificates and signing requests.
_MALFORMED: Final = (
    ValueError,
    TypeError,
    KeyError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


@dataclass(frozen=True, slots=True)
class Subject:
    """The node or user that a certificate identifies."""

    #: The node ID or user name.
    name: str
    role: CertificateRole
    cluster_id: str
    #: The team of a user with the role deploy. Empty for everyone else.
    team: str = ""


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """The fields of a certificate that orch uses."""

    subject: Subject
    #: The start of the validity period.
    not_before_unix_ms: int
    #: The end of the validity period.
    not_after_unix_ms: int
    #: The identifier of the signing key (RFC 5280, 4.2.1.1), in hexadecimal.
    issuer_key_id: str
    #: The serial number, in hexadecimal.
    serial: str


# ---- keys and requests -----------------------------------------------------------------------------


def new_key() -> bytes:
    """Generates a private key as unencrypted PKCS #8 PEM."""
    return ec.generate_private_key(_CURVE()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _load_key(key_pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(key_pem, password=None)
    except (ValueError, TypeError) as error:
        raise InvalidArgument("cannot read a private key", "it is not an unencrypted key in PEM format") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, _CURVE):
        raise InvalidArgument("cannot use a private key", "it is not an EC P-256 key", "let orch generate the key")
    return key


def new_request(key_pem: bytes, name: str = "") -> bytes:
    """Creates a certificate signing request. It only proves possession of the key; the issuer chooses the subject.

    Raises:
        InvalidArgument: the key is invalid or unsupported.
    """
    request = x509.CertificateSigningRequestBuilder().subject_name(_name((NameOID.COMMON_NAME, name or "new node")))
    return request.sign(_load_key(key_pem), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def check_key_matches(certificate_pem: bytes, key_pem: bytes) -> None:
    """Checks that a certificate matches a private key.

    Raises:
        InvalidArgument: they do not match.
    """
    if _public_bytes(parse(certificate_pem).public_key()) != _public_bytes(_load_key(key_pem).public_key()):
        raise InvalidArgument(
            "cannot use the certificate",
            "it does not match the private key",
            "restore both files, or join again with a token",
        )


def request_matches_certificate(request_pem: bytes, certificate_pem: bytes) -> bool:
    """Returns whether a signing request was signed with a certificate's key, and so comes from its holder."""
    return _public_bytes(_load_request(request_pem).public_key()) == _public_bytes(parse(certificate_pem).public_key())


def _public_bytes(key: object) -> bytes:
    assert isinstance(key, ec.EllipticCurvePublicKey), "other keys were refused when they were read"
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def _has_supported_key(item: x509.Certificate | x509.CertificateSigningRequest) -> bool:
    """Returns whether a certificate or signing request has an EC P-256 public key.

    The algorithm is checked before the key is loaded, because loading a hostile Diffie-Hellman key blocks all threads
    for minutes.
    """
    kind = item.public_key_algorithm_oid  # type: ignore[union-attr]  # the stubs lack it for requests
    if kind != PublicKeyAlgorithmOID.EC_PUBLIC_KEY:
        return False
    key = item.public_key()
    return isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, _CURVE)


def _load_request(request_pem: bytes) -> x509.CertificateSigningRequest:
    what = "cannot issue a certificate"
    if len(request_pem) > _MAX_PEM_BYTES:
        raise InvalidArgument(what, f"the request has more than {_MAX_PEM_BYTES} bytes")
    try:
        request = x509.load_pem_x509_csr(request_pem)
        is_supported = _has_supported_key(request)
        signed = is_supported and request.is_signature_valid
    except _MALFORMED as error:
        raise InvalidArgument(what, "the request is not a certificate signing request in PEM format") from error
    if not is_supported:
        raise InvalidArgument(what, "the request's key is not an EC P-256 key", "let orch generate the key")
    if not signed:
        raise InvalidArgument(what, "the request is not signed by its own key")
    return request


# ---- roots and issuing -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Authority:
    """A root CA with its signing key."""

    #: The self-signed root certificate.
    certificate_pem: bytes
    #: The private key.
    key_pem: bytes
    #: During a rotation of the root CA, this root's certificate as signed by the previous root; otherwise empty. It is
    #: appended to issued certificates, so that peers that trust only the previous root accept them.
    cross_signed_pem: bytes = b""

    @override
    def __repr__(self) -> str:
        return f"Authority({digest(self.certificate_pem)[:12]}…)"

    @property
    def key_id(self) -> str:
        """Identifier of the signing key, as in `CertificateInfo.issuer_key_id`."""
        return _key_id(_load_key(self.key_pem).public_key())

    def issue(self, request_pem: bytes, subject: Subject, *, lifetime_ms: int, now_unix_ms: int) -> bytes:
        """Issues a certificate for the key in a signing request. The rest of the request is ignored.

        Args:
            request_pem: the signing request.
            subject: the holder.
            lifetime_ms: the time until expiry, capped at the root's expiry.
            now_unix_ms: the current time. The certificate is backdated by an hour to tolerate clock skew.

        Returns:
            The certificate, followed by the cross-signed root if there is one.

        Raises:
            InvalidArgument: the request is invalid, or the subject does not fit into a certificate.
        """
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if subject.role.is_node:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        names = _alternative_names(subject)
        return self._sign(
            request_pem, _subject_name(subject), names, usages, lifetime_ms=lifetime_ms, now_unix_ms=now_unix_ms
        )

    def issue_server(self, request_pem: bytes, hosts: Iterable[str], *, lifetime_ms: int, now_unix_ms: int) -> bytes:
        """Issues a certificate for the gateway's HTTPS server, valid for the DNS names and IP addresses in `hosts`.

        The certificate has no role and cannot authenticate a client. The other arguments are those of `issue`.

        Raises:
            InvalidArgument: a host is neither an IP address nor a DNS name, or ends in ".orch", which would let the
                server impersonate a manager.
        """
        subject = _name((NameOID.COMMON_NAME, "orch gateway"))
        names = [_host_name(host) for host in hosts]
        usages = [ExtendedKeyUsageOID.SERVER_AUTH]
        return self._sign(request_pem, subject, names, usages, lifetime_ms=lifetime_ms, now_unix_ms=now_unix_ms)

    def issue_route(self, request_pem: bytes, host: str, *, lifetime_ms: int, now_unix_ms: int) -> bytes:
        """Issues a TLS server certificate for the host name of a route.

        Call this only on the local CA, never on the cluster's root CA, because it does not refuse reserved names such
        as "manager.orch". The other arguments are those of `issue`.
        """
        # A common name has at most 64 characters (RFC 5280, appendix A).
        subject = _name((NameOID.COMMON_NAME, host if len(host) <= 64 else "orch route"))
        names: list[x509.GeneralName] = [x509.DNSName(host)]
        usages = [ExtendedKeyUsageOID.SERVER_AUTH]
        return self._sign(request_pem, subject, names, usages, lifetime_ms=lifetime_ms, now_unix_ms=now_unix_ms)

    def _sign(
        self,
        request_pem: bytes,
        subject: x509.Name,
        names: list[x509.GeneralName],
        usages: list[x509.ObjectIdentifier],
        *,
        lifetime_ms: int,
        now_unix_ms: int,
    ) -> bytes:
        request = _load_request(request_pem)
        root = parse(self.certificate_pem)
        key = _load_key(self.key_pem)
        not_after = min(_time(now_unix_ms + lifetime_ms), root.not_valid_after_utc)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(root.subject)
            .public_key(request.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_time(now_unix_ms - defaults.CERTIFICATE_BACKDATE_MS))
            .not_valid_after(not_after)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return _to_pem(builder.sign(key, hashes.SHA256())) + self.cross_signed_pem

    def cross_sign(self, other: Authority) -> bytes:
        """Returns the root certificate of the CA `other`, signed by this CA. It is valid until either root expires."""
        theirs = parse(other.certificate_pem)
        ours = parse(self.certificate_pem)
        builder = _authority_builder(
            subject=theirs.subject,
            issuer=ours.subject,
            key=_load_key(other.key_pem).public_key(),
            not_before=theirs.not_valid_before_utc,
            not_after=min(theirs.not_valid_after_utc, ours.not_valid_after_utc),
        )
        key = _load_key(self.key_pem)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
        )
        return _to_pem(builder.sign(key, hashes.SHA256()))


def new_authority(
    cluster_id: str, *, now_unix_ms: int, lifetime_ms: int = defaults.ROOT_CERTIFICATE_LIFETIME_MS, title: str = "root"
) -> Authority:
    """Creates a self-signed root CA with a new key.

    Its common name includes `title` and the start of the key ID, which distinguishes it from the cluster's other roots.
    """
    key_pem = new_key()
    key = _load_key(key_pem)
    name = _name(
        (NameOID.ORGANIZATION_NAME, cluster_id), (NameOID.COMMON_NAME, f"orch {title} {_key_id(key.public_key())[:16]}")
    )
    builder = _authority_builder(
        subject=name,
        issuer=name,
        key=key.public_key(),
        not_before=_time(now_unix_ms - defaults.CERTIFICATE_BACKDATE_MS),
        not_after=_time(now_unix_ms + lifetime_ms),
    )
    return Authority(_to_pem(builder.sign(key, hashes.SHA256())), key_pem)


def _authority_builder(
    *,
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    not_before: dt.datetime,
    not_after: dt.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(_key_usage(ca=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )


def _key_id(key: ec.EllipticCurvePublicKey) -> str:
    return x509.SubjectKeyIdentifier.from_public_key(key).digest.hex()


def _name(*attributes: tuple[x509.ObjectIdentifier, str]) -> x509.Name:
    try:
        return x509.Name([x509.NameAttribute(kind, value) for kind, value in attributes])
    except ValueError as error:
        raise InvalidArgument("cannot issue a certificate", str(error), "use a name of 1 to 64 characters") from error


def _subject_name(subject: Subject) -> x509.Name:
    return _name(
        (NameOID.ORGANIZATION_NAME, subject.cluster_id),
        (NameOID.ORGANIZATIONAL_UNIT_NAME, subject.role),
        (NameOID.COMMON_NAME, subject.name),
    )


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        if not re.fullmatch(r"[\w-]+(\.[\w-]+)*", host, re.ASCII) or host.lower().endswith(f".{_NODE_DOMAIN}"):
            raise InvalidArgument(
                f"cannot issue a certificate for {host!r}", "the name is invalid or reserved"
            ) from None
        return x509.DNSName(host)


def _alternative_names(subject: Subject) -> list[x509.GeneralName]:
    names: list[x509.GeneralName] = []
    if subject.role.is_node:
        names.append(x509.DNSName(f"{subject.name}.{_NODE_DOMAIN}"))
    if subject.role is CertificateRole.MANAGER:
        names.append(x509.DNSName(MANAGER_SERVER_NAME))
    if subject.team:
        names.append(x509.UniformResourceIdentifier(f"{TEAM_URI}{subject.team}"))
    return names


# ---- reading ---------------------------------------------------------------------------------------


def parse(certificate_pem: bytes) -> x509.Certificate:
    """Parses the first certificate in PEM data.

    Raises:
        InvalidArgument: there is no certificate, or a key type is unsupported.
    """
    return parse_all(certificate_pem)[0]


def parse_all(bundle_pem: bytes) -> list[x509.Certificate]:
    """Parses all certificates in PEM data.

    Raises:
        InvalidArgument: there is no certificate, or a key type is unsupported.
    """
    what = "cannot read a certificate"
    if len(bundle_pem) > _MAX_PEM_BYTES:
        raise InvalidArgument(what, f"the text has more than {_MAX_PEM_BYTES} bytes")
    try:
        found = x509.load_pem_x509_certificates(bundle_pem)
        is_supported = all(map(_has_supported_key, found))
    except _MALFORMED as error:
        raise InvalidArgument(what, "the text contains no certificate in PEM format") from error
    if not is_supported:
        raise InvalidArgument(what, "its key is not an EC P-256 key")
    return found


def facts(certificate_pem: bytes) -> CertificateInfo:
    """Returns the holder, validity period and issuer of the first certificate in a chain.

    Raises:
        InvalidArgument: it is not an orch certificate.
    """
    certificate = parse(certificate_pem)
    what = "cannot use a certificate"
    try:
        subject = Subject(
            name=_attribute(certificate, NameOID.COMMON_NAME),
            role=CertificateRole(_attribute(certificate, NameOID.ORGANIZATIONAL_UNIT_NAME)),
            cluster_id=_attribute(certificate, NameOID.ORGANIZATION_NAME),
            team=_team(certificate),
        )
        issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except (*_MALFORMED, x509.ExtensionNotFound) as error:
        raise InvalidArgument(what, "it was not issued by an orch cluster") from error
    return CertificateInfo(
        subject=subject,
        not_before_unix_ms=_unix_ms(certificate.not_valid_before_utc),
        not_after_unix_ms=_unix_ms(certificate.not_valid_after_utc),
        issuer_key_id=(issuer or b"").hex(),
        serial=f"{certificate.serial_number:x}",
    )


def cluster_of_root(root_pem: bytes) -> str:
    """Returns the ID of the cluster that a root certificate names, or an empty string."""
    attributes = parse(root_pem).subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    return str(attributes[0].value) if attributes else ""


def _attribute(certificate: x509.Certificate, kind: x509.ObjectIdentifier) -> str:
    values = [str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(kind)]
    if len(values) != 1 or not values[0]:
        raise ValueError(f"{len(values)} values of {kind.dotted_string}")
    return values[0]


def _team(certificate: x509.Certificate) -> str:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ""
    found = [
        uri.removeprefix(TEAM_URI)
        for uri in names.get_values_for_type(x509.UniformResourceIdentifier)
        if uri.startswith(TEAM_URI)
    ]
    if len(found) > 1:
        raise ValueError("several teams")
    return found[0] if found else ""


def digest(certificate_pem: bytes) -> str:
    """Returns the hexadecimal SHA-256 fingerprint of the first certificate, as pinned by join tokens."""
    return parse(certificate_pem).fingerprint(hashes.SHA256()).hex()


def bundle_digest(bundle_pem: bytes) -> str:
    """Returns a SHA-256 digest of a bundle of root certificates, independent of their order and formatting."""
    hasher = hashes.Hash(hashes.SHA256())
    for fingerprint in sorted(certificate.fingerprint(hashes.SHA256()) for certificate in parse_all(bundle_pem)):
        hasher.update(fingerprint)
    return hasher.finalize().hex()


def subject_and_key(certificate_pem: bytes) -> tuple[bytes, bytes]:
    """Returns the subject and the public key of the first certificate, both in DER."""
    certificate = parse(certificate_pem)
    return certificate.subject.public_bytes(), _public_bytes(certificate.public_key())


def first(bundle_pem: bytes) -> bytes:
    """Returns only the first certificate of a bundle."""
    return _to_pem(parse(bundle_pem))


def join_bundle(roots_pem: Iterable[bytes]) -> bytes:
    """Concatenates certificates into one bundle without duplicates."""
    seen: dict[bytes, bytes] = {}
    for text in roots_pem:
        for certificate in parse_all(text):
            seen.setdefault(certificate.fingerprint(hashes.SHA256()), _to_pem(certificate))
    return b"".join(seen.values())


def is_issued_by(certificate_pem: bytes, roots_pem: Sequence[bytes]) -> bool:
    """Returns whether one of the roots directly signed the certificate. Expiry is ignored."""
    certificate = parse(certificate_pem)
    for text in roots_pem:
        for root in parse_all(text):
            try:
                certificate.verify_directly_issued_by(root)
            except ValueError, TypeError, InvalidSignature:
                continue
            return True
    return False


def _time(unix_ms: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(unix_ms // 1000, tz=dt.UTC)


def _unix_ms(moment: dt.datetime) -> int:
    return int(moment.timestamp()) * 1000


def _to_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
