"""Lists the host files that a sandboxed process needs in order to run executables or connect to a server."""

from typing import Final

#: Executables such as ssh, and the libraries that they load. /usr/local is left out, because it may contain a node's
#: state.
PROGRAM_FILES: Final = (
    "/usr/bin", "/usr/lib", "/usr/lib64", "/usr/share", "/bin", "/sbin", "/lib", "/lib64", "/etc/alternatives",
    "/etc/ld.so.cache", "/etc/passwd", "/etc/group", "/dev/null", "/dev/urandom",
)  # fmt: skip
_NAME_RESOLUTION: Final = (
    "/etc/resolv.conf", "/etc/hosts", "/etc/nsswitch.conf", "/etc/host.conf", "/etc/gai.conf", "/etc/services",
)  # fmt: skip
#: Where distributions keep trusted root certificates and TLS settings. Their parent directories are left out, because
#: they also contain private keys.
_TLS: Final = (
    "/etc/ssl/certs", "/etc/ssl/cert.pem", "/etc/ssl/ca-bundle.pem", "/etc/ssl/openssl.cnf", "/etc/pki/ca-trust",
    "/etc/pki/tls/certs", "/etc/pki/tls/cert.pem", "/etc/pki/tls/openssl.cnf", "/etc/ca-certificates",
    "/etc/crypto-policies", "/var/lib/ca-certificates",
)  # fmt: skip
NETWORK_CLIENT_FILES: Final = (*PROGRAM_FILES, *_NAME_RESOLUTION, *_TLS)
