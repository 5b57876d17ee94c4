"""A relay on loopback that forwards direct connections, and can disturb a chosen frame halfway."""

import contextlib
import socket
import struct
import threading

HEADER = struct.Struct("<QQQ")
REQUEST, REPLY = SIDES = "request", "reply"
_NUM_HANDSHAKE_MESSAGES = {REQUEST: 3, REPLY: 4}


class Pipe:
    """One relayed connection."""

    def __init__(self, caller, actor):
        self.sockets = caller, actor
        self.method = None
        self.is_mute = False

    def cut(self):
        """End the connection, so that both sides notice."""
        for sock in self.sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def mute(self):
        """Drop all further bytes, so that neither side notices."""
        self.is_mute = True


class Relay:
    """Forwards its `port` to the loopback port `actor_port`, whose actor serves `methods`."""

    def __init__(self, actor_port, methods):
        self.actor_port, self.methods = actor_port, list(methods)
        self.traffic = {REQUEST: [], REPLY: []}
        """The handshake messages and the frames that have passed."""
        self._faults = {}
        self._pipes, self._threads = [], []
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port = self._server.getsockname()[1]
        self._start(self._accept)

    def halfway(self, method, side, action):
        """Call `action(pipe)` in the middle of the next such frame. Return an event that is set just before."""
        reached = threading.Event()
        self._faults[method, side] = reached, action
        return reached

    def close(self):
        self._server.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._server.close()
        for pipe in self._pipes:
            pipe.cut()
        for thread in self._threads:
            thread.join()
        for pipe in self._pipes:
            for sock in pipe.sockets:
                sock.close()

    def _start(self, function, *arguments):
        self._threads.append(thread := threading.Thread(target=function, args=arguments, daemon=True))
        thread.start()

    def _accept(self):
        while True:
            try:
                caller, _ = self._server.accept()
            except OSError:
                return
            try:
                actor = socket.create_connection(("127.0.0.1", self.actor_port))
            except OSError:
                caller.close()
                continue
            for sock in caller, actor:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._pipes.append(pipe := Pipe(caller, actor))
            self._start(self._forward, pipe, REQUEST, caller, actor)
            self._start(self._forward, pipe, REPLY, actor, caller)

    def _forward(self, pipe, side, source, sink):
        with contextlib.suppress(OSError, EOFError):
            for _ in range(_NUM_HANDSHAKE_MESSAGES[side]):
                length = read(source, 4)
                self.traffic[side].append(message := length + read(source, int.from_bytes(length)))
                sink.sendall(message)
            while True:
                kind, _, size = HEADER.unpack(header := read(source, HEADER.size))
                self.traffic[side].append(frame := header + read(source, size - HEADER.size))
                if side == REQUEST:
                    pipe.method = self.methods[kind]
                if not pipe.is_mute and (fault := self._faults.pop((pipe.method, side), None)):
                    sink.sendall(frame[: size // 2])
                    frame = frame[size // 2 :]
                    fault[0].set()
                    fault[1](pipe)
                if not pipe.is_mute:
                    sink.sendall(frame)
        if not pipe.is_mute:
            pipe.cut()


def read(sock, size):
    """Return exactly `size` bytes, or raise EOFError."""
    data = bytearray()
    while len(data) < size:
        if not (part := sock.recv(min(size - len(data), 1 << 20))):
            raise EOFError
        data += part
    return bytes(data)
