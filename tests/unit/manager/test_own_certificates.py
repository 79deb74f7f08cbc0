"""Certificates that would harm the proxy, or that it would refuse."""

from __future__ import annotations

import datetime as dt
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from orch_manager.state.own_certificates import read_own_certificate

KEY = rsa.generate_private_key(65537, 2048)


def certificate(key: rsa.RSAPrivateKey) -> bytes:
    name, now = x509.Name.from_rfc4514_string("CN=test"), dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + dt.timedelta(1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("a.test")]), critical=False)
    return builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.PEM)


def secret(key: rsa.RSAPrivateKey) -> bytes:
    return certificate(key) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def test_a_key_that_takes_seconds_for_each_handshake_is_refused() -> None:
    """Its public half is ordinary. HAProxy's watchdog would end the process, with everybody's connections."""
    assert read_own_certificate(secret(KEY), "a.test")
    good, huge = KEY.private_numbers(), 2**16000 - 1
    numbers = rsa.RSAPrivateNumbers(good.p, good.q, good.d, good.dmp1 + 2, good.dmq1, good.iqmp, good.public_numbers)
    hostile = [secret(numbers.private_key(unsafe_skip_rsa_key_validation=True))]
    values = (0, good.public_numbers.n, 65537, good.d, huge, huge - 2, huge - 4, huge - 6, 3)
    der = _der(0x30, b"".join(_der(2, each.to_bytes(each.bit_length() // 8 + 1)) for each in values))
    hostile.append(certificate(KEY) + ssl.DER_cert_to_PEM_cert(der).replace("CERTIFICATE", "RSA PRIVATE KEY").encode())
    for data in hostile:
        with pytest.raises(ValueError, match="damaged"):
            read_own_certificate(data, "a.test")


def _der(tag: int, content: bytes) -> bytes:
    size = len(content)
    return (
        bytes([tag, *([size] if size < 128 else [0x81, size] if size < 256 else [0x82, *size.to_bytes(2)])]) + content
    )


def test_a_chain_that_haproxy_refuses_is_refused() -> None:
    weak = certificate(rsa.generate_private_key(65537, 1024))
    with pytest.raises(ValueError, match="too weak"):
        read_own_certificate(secret(KEY) + weak, "a.test")
