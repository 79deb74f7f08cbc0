"""An HTTP client that signs in to the web UI as a browser does."""

from contextlib import AsyncExitStack
from typing import Any

import aiohttp


class Browser:
    """Makes the requests of session.js."""

    def __init__(self, http: aiohttp.ClientSession, url: str, sockets: AsyncExitStack) -> None:
        self.http, self.url, self.sockets = http, url, sockets

    async def post(self, path: str, body: Any, **headers: str) -> tuple[int, Any]:
        async with self.http.post(self.url + path, json=body, headers={"Origin": self.url, **headers}) as response:
            assert "Set-Cookie" not in response.headers
            return response.status, await (response.json() if "json" in response.content_type else response.text())

    async def sign_in(self, code: str) -> str:
        status, answer = await self.post("/sign-in", {"code": code})
        assert status == 200, answer
        return str(answer["token"])

    async def open(self, token: str) -> tuple[Any, Any]:
        """Returns the socket, and its user or the code with which it was closed."""
        page = await self.http.ws_connect(f"{self.url}/socket", origin=self.url)
        self.sockets.push_async_callback(page.close)
        await page.send_json({"token": token})
        if (first := await page.receive()).type is not aiohttp.WSMsgType.TEXT:
            return page, first.data
        await page.send_json({"id": 1, "call": "state"})
        return page, (await page.receive_json())["data"]["user"]
