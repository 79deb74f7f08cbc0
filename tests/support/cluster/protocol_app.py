"""Runs in a task. Serves gRPC, or Socket.IO and plain HTTP, on port 8080. It answers with its version and name."""

import os
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import socketio
from aiohttp import web


def serve_grpc(name: str) -> None:
    def answer(messages: Iterator[bytes], _context: object) -> Iterator[bytes]:
        for _ in messages:
            yield name.encode()

    methods: Any = {"Who": grpc.stream_stream_rpc_method_handler(answer)}
    server = grpc.server(ThreadPoolExecutor(16), [grpc.method_handlers_generic_handler("test", methods)])
    server.add_insecure_port("0.0.0.0:8080")
    server.start()
    server.wait_for_termination()


def serve_http(name: str) -> None:
    async def answer(request: web.Request) -> web.Response:
        await request.read()
        return web.Response(text=name)

    application = web.Application()
    application.router.add_post("/test/Who", answer)
    server = socketio.AsyncServer(async_mode="aiohttp")
    server.on("who", lambda _session: name)
    server.attach(application)
    web.run_app(application, port=8080, handle_signals=False)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))  # only orch's draining can save the open calls
    serve = serve_grpc if sys.argv[1] == "grpc" else serve_http
    serve(f"{sys.argv[2]} {socket.gethostname()}")
