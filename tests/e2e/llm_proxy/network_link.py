"""A simulated network between a proxy and the nodes, which can be slow or partitioned."""

import asyncio
import socket
import threading
from contextlib import suppress
from functools import partial


class NetworkLink:
    """Relays connections to `addresses`. While `is_up` is false, it delivers nothing."""

    def __init__(self, addresses: list[str], round_trip: float = 0) -> None:
        self.is_up, self._delay = True, round_trip / 2
        self._closed = threading.Event()
        listeners = {address: socket.create_server(("127.0.0.1", 0)) for address in addresses}
        self.urls = ",".join(f"https://127.0.0.1:{s.getsockname()[1]}" for s in listeners.values())
        self._thread = threading.Thread(target=asyncio.run, args=[self._serve(listeners)])
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    async def _serve(self, listeners: dict[str, socket.socket]) -> None:
        servers = [
            await asyncio.start_server(partial(self._relay, address), sock=listener)
            for address, listener in listeners.items()
        ]
        await asyncio.to_thread(self._closed.wait)
        for server in servers:
            server.close()

    async def _relay(
        self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError, asyncio.CancelledError):
            await asyncio.sleep(2 * self._delay)  # The TCP handshake.
            host, port = address.split(":")
            node_reader, node_writer = await asyncio.open_connection(host, port)
            await asyncio.gather(self._copy(reader, node_writer), self._copy(node_reader, writer))
        writer.close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await reader.read(65536):
                while not self.is_up:
                    await asyncio.sleep(0.02)
                loop.call_later(self._delay, writer.write, data)
        loop.call_later(self._delay, writer.close)
