"""A TCP proxy in front of a source, which lets a test act at an exact step of the bridge."""

import contextlib
import re
import socket
import threading
from collections.abc import Callable

from replacement import carry
from servers import HOST, Server


class Tripwire:
    def __init__(self, source: Server) -> None:
        self.source, self.secret = source, source.secret
        self.listener = socket.create_server((HOST, 0))
        self.url = f"redis://{HOST}:{self.listener.getsockname()[1]}"
        # Each action runs once, before the first request that matches. The request is dropped if it returns False.
        self.actions: dict[bytes, Callable[[], bool]] = {}
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.relay, args=[self.listener.accept()[0]], daemon=True).start()

    def relay(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection((HOST, self.source.port)) as server:
            threading.Thread(target=carry, args=[server, client], daemon=True).start()
            while (data := client.recv(1 << 16)) and self.lets_pass(data):
                server.sendall(data)
            server.shutdown(socket.SHUT_RDWR)

    def lets_pass(self, data: bytes) -> bool:
        for pattern in list(self.actions):
            if re.search(pattern, data) and (action := self.actions.pop(pattern, None)):
                return action()
        return True
