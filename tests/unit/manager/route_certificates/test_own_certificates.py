"""Certificates that would harm the proxy, or that it would refuse."""

import datetime as dt

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from orch_manager.state.own_certificates import read_own_certificate
from support.rpc.slow_keys import SLOW_CERTIFICATE, SLOW_PRIVATE_KEYS, integers, pem

KEY = rsa.generate_private_key(65537, 2048)


def certificate(key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey) -> bytes:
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
    hostile.append(certificate(KEY) + pem("RSA PRIVATE KEY", integers(*values)))
    for data in hostile:
        with pytest.raises(ValueError, match="damaged"):
            read_own_certificate(data, "a.test")


def test_a_chain_that_haproxy_refuses_is_refused() -> None:
    weak = certificate(rsa.generate_private_key(65537, 1024))
    with pytest.raises(ValueError, match="too weak"):
        read_own_certificate(secret(KEY) + weak, "a.test")


def test_other_kinds_of_keys_are_refused_before_they_are_loaded() -> None:
    """Loading one would stop the leader. A loaded one gets another error."""
    for key in SLOW_PRIVATE_KEYS:
        with pytest.raises(ValueError, match="neither RSA nor ECDSA"):
            read_own_certificate(key + secret(KEY), "a.test")
    with pytest.raises(ValueError, match="unsupported kind of key"):
        read_own_certificate(secret(KEY) + SLOW_CERTIFICATE, "a.test")


def test_the_usual_forms_of_keys_are_read() -> None:
    for key in (KEY, ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP521R1())):
        for form in (PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL):
            data = b"comment\n" + key.private_bytes(Encoding.PEM, form, NoEncryption()) + certificate(key)
            assert read_own_certificate(data, "a.test") == read_own_certificate(data.replace(b"\n", b"\r\n"), "a.test")


def test_a_chain_that_is_slow_to_read_is_refused() -> None:
    """Other writes wait meanwhile. The size is checked before any key is loaded."""
    slow = certificate(ec.generate_private_key(ec.SECP224R1()))
    with pytest.raises(ValueError, match="too weak"):
        read_own_certificate(secret(KEY) + slow, "a.test")
    with pytest.raises(ValueError, match="more than 15000 bytes"):
        read_own_certificate(secret(KEY) + 30 * slow, "a.test")
