"""The DNS server that the machines' resolv.conf names."""

import socket
import threading

from harness.lab import SWITCH


def start() -> None:
    """Responds to every forwarded query with NXDOMAIN, so that no lookup waits for a timeout."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((SWITCH, 53))

    def serve() -> None:
        while True:
            query, client = server.recvfrom(4096)
            server.sendto(query[:2] + b"\x81\x83" + query[4:], client)

    threading.Thread(target=serve, daemon=True).start()
