"""Keys that take seconds to load. Larger ones of the same kinds take minutes or days."""

import ssl

_PRIME = 2**3217 - 1
_DH = bytes.fromhex("06092a864886f70d010301")
_DSA = bytes.fromhex("06072a8648ce380401")
_ECDSA_WITH_SHA256 = bytes.fromhex("300a06082a8648ce3d040302")


def der(tag: int, *parts: bytes) -> bytes:
    size = sum(map(len, parts))
    length = [size] if size < 128 else [0x81, size] if size < 256 else [0x82, *size.to_bytes(2)]
    return b"".join((bytes([tag, *length]), *parts))


def integers(*values: int) -> bytes:
    return b"".join(der(2, each.to_bytes(each.bit_length() // 8 + 1)) for each in values)


def pem(label: str, *parts: bytes) -> bytes:
    return ssl.DER_cert_to_PEM_cert(der(0x30, *parts)).replace("CERTIFICATE", label).encode()


def _signed(label: str, *parts: bytes) -> bytes:
    return pem(label, der(0x30, *parts), _ECDSA_WITH_SHA256, der(3, b"\0"))


_DH_GROUP = der(0x30, _DH, der(0x30, integers(_PRIME, 2)))
_DSA_GROUP = der(0x30, _DSA, der(0x30, integers(_PRIME**5, 7, _PRIME)))
_PUBLIC_KEY = der(0x30, _DH_GROUP, der(3, b"\0", integers(5)))
_NO_NAME = der(0x30)
_VALIDITY = der(0x30, 2 * der(0x17, b"260101000000Z"))

SLOW_PRIVATE_KEYS = [
    pem("PRIVATE KEY", integers(0), group, der(4, integers(_PRIME**4))) for group in (_DSA_GROUP, _DH_GROUP)
]
SLOW_CERTIFICATE = _signed("CERTIFICATE", integers(1), _ECDSA_WITH_SHA256, _NO_NAME, _VALIDITY, _NO_NAME, _PUBLIC_KEY)
SLOW_REQUEST = _signed("CERTIFICATE REQUEST", integers(0), _NO_NAME, _PUBLIC_KEY, der(0xA0))
