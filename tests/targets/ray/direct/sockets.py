"""Hand-made frames, and the TCP sockets of a process as the kernel lists them."""

import contextlib
import os
import socket
import struct
from pathlib import Path
from typing import NamedTuple

from msgspec import msgpack

from gradquorum.core.engine.partition import aligned
from tests.support import TIMEOUT
from tests.targets.ray.direct.relay import HEADER


def frame_of(kind, message, data=b""):
    """Return a frame. `message` is its msgpack or a value to encode, and `data` holds its arrays."""
    text = message if isinstance(message, bytes) else msgpack.encode(message)
    end = HEADER.size + len(text)
    return HEADER.pack(kind, end, aligned(end) + len(data)) + text + bytes(aligned(end) - end) + data


def read_to_end(sock):
    """Return all that arrives until the peer ends the connection."""
    sock.settimeout(TIMEOUT)
    data = b""
    with contextlib.suppress(ConnectionError):
        while part := sock.recv(1 << 16):
            data += part
    return data


class Tcp(NamedTuple):
    host: str
    port: int
    peer_port: int
    """This is 0 for a listening socket."""


def descriptors(pid="self"):
    """Return what each descriptor of a process refers to."""
    targets = []
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            targets.append(os.readlink(path))
    return targets


def tcp_sockets(pid="self"):
    """Return the TCP sockets for which a process has a descriptor."""
    own, found = set(descriptors(pid)), set()
    for family, path in (socket.AF_INET, Path("/proc/net/tcp")), (socket.AF_INET6, Path("/proc/net/tcp6")):
        for line in path.read_text().splitlines()[1:] if path.exists() else ():
            fields = line.split()
            if f"socket:[{fields[9]}]" in own:
                host, port = fields[1].split(":")
                packed = b"".join(struct.pack("=I", int(host[i : i + 8], 16)) for i in range(0, len(host), 8))
                found.add(Tcp(socket.inet_ntop(family, packed), int(port, 16), int(fields[2].split(":")[1], 16)))
    return found


def listening(pid="self"):
    """Return the addresses and ports on which a process listens."""
    return {(one.host, one.port) for one in tcp_sockets(pid) if not one.peer_port}


def connections_to(*ports):
    """Return this process's connections to these ports."""
    return {one for one in tcp_sockets() if one.peer_port in ports}
