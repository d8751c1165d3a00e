"""A TCP relay in front of a source, with which a test stops a copy after a chosen number of bytes."""

import contextlib
import math
import socket
import threading

from servers import HOST, Server


class Relay:
    """Stands in for its server as a source. A connection stalls once the server has sent `limit_bytes` on it."""

    def __init__(self, server: Server) -> None:
        self.server, self.listener = server, socket.create_server((HOST, 0))
        self.url, self.secret = f"redis://{HOST}:{self.listener.getsockname()[1]}", server.secret
        self.limit_bytes, self.has_stalled, self.changed = math.inf, False, threading.Condition()
        self.sockets = [self.listener]
        threading.Thread(target=self.accept, daemon=True).start()

    def stall_after(self, limit_bytes: float) -> None:
        """Breaks all connections, so that the limit counts from now."""
        with self.changed:
            self.shut_down(self.sockets[1:])
            self.limit_bytes, self.has_stalled = limit_bytes, False
            self.changed.notify_all()

    def resume(self) -> None:
        with self.changed:
            self.limit_bytes = math.inf
            self.changed.notify_all()

    def close(self) -> None:
        self.shut_down(self.sockets)
        self.resume()

    def accept(self) -> None:
        with contextlib.suppress(OSError), self.listener:
            while True:
                near, _ = self.listener.accept()
                threading.Thread(target=self.serve, args=[near], daemon=True).start()

    def serve(self, near: socket.socket) -> None:
        with contextlib.suppress(OSError), near, socket.create_connection((HOST, self.server.port)) as far:
            self.sockets.append(near)
            for end in near, far:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            requests = threading.Thread(target=self.pump, args=[near, far, False], daemon=True)
            requests.start()
            self.pump(far, near, True)
            requests.join()

    def pump(self, sender: socket.socket, receiver: socket.socket, may_stall: bool) -> None:
        sent_bytes = 0
        with contextlib.suppress(OSError):
            while data := sender.recv(1 << 16):
                with self.changed:
                    while may_stall and sent_bytes >= self.limit_bytes:
                        self.has_stalled = True
                        self.changed.wait()
                receiver.sendall(data)
                sent_bytes += len(data)
        self.shut_down([sender, receiver])

    @staticmethod
    def shut_down(sockets: list[socket.socket]) -> None:
        for one in sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
