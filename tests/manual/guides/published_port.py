"""Forwards a port of the host to a container, as docker-proxy does. Arguments: CONTAINER HOST PUBLISHED TARGET."""

import contextlib
import socket
import sys
import threading


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def main(container: str, host: str, published: str, target: str) -> None:
    listener = socket.create_server((host, int(published)))
    while True:
        with contextlib.suppress(OSError):
            ends = listener.accept()[0], socket.create_connection((container, int(target)))
            for direction in (ends, ends[::-1]):
                threading.Thread(target=copy, args=direction).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
