"""A server-side TLS connection that supports half-closing, which asyncio's TLS transport does not.

``docker exec -i`` ends its input with a close_notify alert and then waits for output. asyncio would close both
directions at that point, so the gateway decrypts the connection into a socket pair instead.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final

_CHUNK_BYTES: Final = 64 * 1024


class TlsStream:
    """Terminates TLS on a client's socket, and relays the plaintext to another socket.

    Both sockets must be non-blocking, and the caller closes them.
    """

    def __init__(self, client: socket.socket, context: ssl.SSLContext) -> None:
        self._loop = asyncio.get_running_loop()
        self._client = client
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._sending = asyncio.Lock()

    async def handshake(self) -> dict[str, Any]:
        """Performs the TLS handshake, and returns the client's verified certificate.

        Raises:
            OSError: the handshake failed.
        """
        try:
            await self._receive(self._tls.do_handshake)
        except ssl.SSLError:
            await self._flush()  # The alert tells the client why.
            raise
        return self._tls.getpeercert() or {}

    async def relay(self, plain: socket.socket) -> None:
        """Relays data between the TLS client and the plaintext socket `plain`, until the other end closes `plain`.

        Raises:
            OSError: the client has disconnected.
        """
        decrypting = asyncio.create_task(self._decrypt_to(plain))
        try:
            while data := await self._loop.sock_recv(plain, _CHUNK_BYTES):
                self._tls.write(data)
                await self._flush()
            with contextlib.suppress(ssl.SSLError):
                self._tls.unwrap()
            await self._flush()
        finally:
            decrypting.cancel()
            await asyncio.wait({decrypting})

    async def _decrypt_to(self, plain: socket.socket) -> None:
        try:
            while data := await self._receive(lambda: self._tls.read(_CHUNK_BYTES)):
                await self._loop.sock_sendall(plain, data)
        except OSError:
            plain.shutdown(socket.SHUT_RDWR)
        else:
            plain.shutdown(socket.SHUT_WR)

    async def _receive[T](self, operation: Callable[[], T]) -> T:
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return operation()
            await self._flush()
            await asyncio.sleep(0)  # sock_recv does not yield while a client keeps sending.
            if not (data := await self._loop.sock_recv(self._client, _CHUNK_BYTES)):
                raise ConnectionResetError
            self._incoming.write(data)

    async def _flush(self) -> None:
        if self._outgoing.pending:
            async with self._sending:
                await self._loop.sock_sendall(self._client, self._outgoing.read())
