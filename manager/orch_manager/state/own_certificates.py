"""Parses and validates a user's own TLS certificate and key, from the secret that a route names.

No error message quotes the secret's content.
"""

import base64
import re
from contextlib import suppress
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_der_private_key
from cryptography.x509.oid import PublicKeyAlgorithmOID

from orch_model.ingress.syntax import serves
from orch_proto import defaults

_UNREADABLE = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)
_NO_CERTIFICATE: Final = "has no certificate in PEM format"
#: The key algorithms allowed in a chain. They are checked before any key is loaded, because loading a hostile DSA or
#: Diffie-Hellman key can block all threads for days.
_CHAIN_KEYS: Final = (
    PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5,
    PublicKeyAlgorithmOID.RSASSA_PSS,
    PublicKeyAlgorithmOID.EC_PUBLIC_KEY,
    PublicKeyAlgorithmOID.ED25519,
    PublicKeyAlgorithmOID.ED448,
)
_KEY_BLOCK: Final = re.compile(rb"-----BEGIN (?:RSA |EC )?PRIVATE KEY-----([A-Za-z0-9+/=\s]+)-----END")
_SEQUENCE: Final = rb"\x30(?:[\x00-\x7f]|\x81.|\x82..)"
#: The first DER bytes of each supported private key format. The library cannot tell a key's algorithm without loading
#: the key.
_KEY_STARTS: Final = (
    rb"\x02\x01\x00\x02",  # PKCS #1
    rb"\x02\x01\x01\x04",  # SEC 1
    rb"\x02\x01\x00" + _SEQUENCE + rb"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01",  # PKCS #8 with RSA
    rb"\x02\x01\x00" + _SEQUENCE + rb"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01",  # PKCS #8 with EC
)


class OwnCertificate(NamedTuple):
    """A validated TLS certificate and key that a user has supplied for a route."""

    #: The chain followed by the key, re-encoded so that nothing else in the secret reaches HAProxy.
    pem: bytes
    leaf: x509.Certificate


def read_own_certificate(data: bytes, host: str) -> OwnCertificate:
    """Parses and validates the PEM certificate chain and private key for a host in a secret's content.

    The validity period is left for the caller to check.

    Raises:
        ValueError: the certificate cannot be served for the host. The message continues a sentence that starts with the
            secret's name.
    """
    try:
        chain = x509.load_pem_x509_certificates(data)
    except _UNREADABLE:
        raise ValueError(_NO_CERTIFICATE) from None
    # Check the size before any of the chain's keys are loaded.
    _check_size(b"".join(item.public_bytes(Encoding.PEM) for item in chain))
    try:
        supported = [item for item in chain if item.public_key_algorithm_oid in _CHAIN_KEYS]
        public_keys: list[object] = [item.public_key() for item in supported]
        is_weak = any(map(_is_weak, supported))
    except _UNREADABLE:
        raise ValueError(_NO_CERTIFICATE) from None
    if supported != chain:
        raise ValueError("has a certificate with an unsupported kind of key")
    key = _read_key(data)
    is_rsa = isinstance(key, rsa.RSAPrivateKey) and 2048 <= key.key_size <= 4096
    is_ecdsa = isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in ("secp256r1", "secp384r1", "secp521r1")
    if not is_rsa and not is_ecdsa:
        raise ValueError("has a key that is neither RSA with 2048 to 4096 bits nor ECDSA with a NIST curve")
    if isinstance(key, rsa.RSAPrivateKey) and not _is_consistent(key):
        raise ValueError("has a damaged RSA key")
    if key.public_key() not in public_keys:
        raise ValueError("has a private key that does not belong to its certificate")
    leaf = chain.pop(public_keys.index(key.public_key()))
    if not any(serves(name, host) for name in _names(leaf)):
        raise ValueError(f"has a certificate that is not valid for {host}")
    if is_weak:
        raise ValueError("has a certificate in its chain whose key or signature is too weak")
    pem = b"".join(item.public_bytes(Encoding.PEM) for item in (leaf, *chain))
    pem += key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    _check_size(pem)
    return OwnCertificate(pem, leaf)


def _check_size(pem: bytes) -> None:
    if len(pem) > defaults.OWN_CERTIFICATE_BYTES:
        raise ValueError(f"has a chain and key of more than {defaults.OWN_CERTIFICATE_BYTES} bytes")


def _read_key(data: bytes) -> PrivateKeyTypes:
    der = b""
    if block := _KEY_BLOCK.search(data):
        with suppress(ValueError):
            der = base64.b64decode(block[1])
    if der and not any(re.match(_SEQUENCE + start, der, re.DOTALL) for start in _KEY_STARTS):
        raise ValueError("has a key that is neither RSA nor ECDSA")
    try:
        # The library's validation is skipped, because it can take minutes for a hostile RSA key.
        return load_der_private_key(der, None, unsafe_skip_rsa_key_validation=True)
    except _UNREADABLE:
        raise ValueError("has no private key in PEM format without a passphrase") from None


def _is_weak(certificate: x509.Certificate) -> bool:
    """Returns whether a certificate's key or signature is too weak for HAProxy, at OpenSSL's security level 2."""
    key, digest = certificate.public_key(), certificate.signature_hash_algorithm
    # Level 2 allows P-224, but no browser does, and its compressed points are slow to load.
    least_bits = 256 if isinstance(key, ec.EllipticCurvePublicKey) else 2048
    # A root's signature does not matter. The subject is read last, because a long common name causes a warning.
    has_weak_signature = digest is not None and digest.digest_size < 28 and certificate.issuer != certificate.subject
    return has_weak_signature or getattr(key, "key_size", least_bits) < least_bits


def _is_consistent(key: rsa.RSAPrivateKey) -> bool:
    """Returns whether the numbers in an RSA private key are consistent and of normal size, using only cheap checks.

    The private numbers determine how long a TLS handshake blocks the proxy, so a crafted key could stall it.
    """
    private = key.private_numbers()
    public = private.public_numbers
    p, q, d = private.p, private.q, private.d  # The names are those of RFC 8017, section 3.2.
    if not all(1 < factor.bit_length() <= key.key_size // 2 + 64 for factor in (p, q)):
        return False
    if p * q != public.n or d >= public.n:
        return False
    has_valid_exponents = private.dmp1 == d % (p - 1) and private.dmq1 == d % (q - 1)
    has_valid_coefficient = private.iqmp < p and private.iqmp * q % p == 1
    return has_valid_exponents and has_valid_coefficient and public.e.bit_length() <= 64


def _names(certificate: x509.Certificate) -> list[str]:
    """Returns the DNS names among a certificate's subject alternative names, in lower case.

    The common name is left out, because browsers ignore it.
    """
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return []
    return [name.lower() for name in names.get_values_for_type(x509.DNSName)]
