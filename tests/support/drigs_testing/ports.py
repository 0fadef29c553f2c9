"""Ports for servers that cannot report which port they chose."""

import contextlib
import socket

from .waiting import wait_for


@contextlib.contextmanager
def reserved_address():
    """Yields a loopback `HOST:PORT` that the kernel assigns to no other socket until the block ends, also while its server restarts.

    The reservation is a socket that is bound but does not listen. Linux lets a server that also sets `SO_REUSEADDR`, as DRIGS does,
    listen on the same port (socket(7)). Until one does, connections are refused.
    """
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        host, port = reservation.getsockname()
        yield f"{host}:{port}"


def reserve_lab_address(address: str) -> socket.socket:
    """Keeps other labs off the `HOST:PORT` on which a lab's controller listens, also after it is killed, until the socket is closed.

    `drigs lab` skips a port whose UDP port is bound. Another lab binds it for a moment when it tries the port.
    """
    host, port = address.split(":")
    reservation = socket.socket(type=socket.SOCK_DGRAM)

    def bind() -> bool:
        try:
            reservation.bind((host, int(port)))
        except OSError:
            return False
        return True

    wait_for(f"the UDP port {address} to be free", bind)
    return reservation
