"""The servers of one case, and the routes to them. Each function that adds a route returns the address for clients."""

import contextlib
import pathlib
import socket
import threading
import time
from collections.abc import Iterator, Sequence

from tests.common.members import Cluster, Member, local_url
from tests.common.processes import Processes
from tests.common.suite import free_port

# A busy machine must cause no election and no timeout.
UNHURRIED = ["--unsafe-no-fsync", "--election-timeout=5000"]
# The arguments and the configuration of each reverse proxy. Their buffers and windows have the default sizes.
REVERSE_PROXIES = {
    "caddy": (
        "run --config config",
        """{"admin": {"disabled": true}, "apps": {"http": {"servers": {"etcd": {
            "listen": ["LISTEN"], "protocols": ["h1", "h2", "h2c"], "automatic_https": {"disable": true},
            "routes": [{"handle": [{"handler": "reverse_proxy", "upstreams": [{"dial": "MEMBER"}],
                "transport": {"protocol": "http", "versions": ["h2c"]}}]}]}}}}}""",
    ),
    "haproxy": (
        "-db -n 500 -f config",
        "listen etcd\n mode http\n bind LISTEN proto h2\n server member MEMBER proto h2\n",
    ),
    "nginx": (
        "-p . -e stderr -c config",
        """daemon off; master_process off; pid pid; events {}
        http { access_log off; client_max_body_size 0;
            client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
            server { listen LISTEN http2; location / { grpc_pass MEMBER; } } }""",
    ),
}


def address() -> str:
    return f"127.0.0.1:{free_port()}"


def connect(to: str) -> socket.socket:
    return socket.create_connection(("127.0.0.1", int(to.split(":")[1])))


def is_listening(at: str) -> bool:
    connect(at).close()
    return True


def add(cluster: Cluster, name: str, has_tls: bool) -> Member:
    """A member that is ready while it is healthy. Proxies reach it without TLS."""
    member = Member(cluster, name)
    member.is_ready = member.is_healthy
    if has_tls:
        member.client = local_url("https")
    return member


def start_proxy(cluster: Cluster, command: str, members: Sequence[Member], tls: list[str]) -> str:
    listen = address()
    flags = [
        f"--listen-addr={listen}",
        f"--endpoints={','.join(member.plain.removeprefix('http://') for member in members)}",
    ]
    if command == "grpc-proxy":
        flags += [f"--advertise-client-url={listen}", f"--data-dir={cluster.folder / 'proxy'}", *tls]
    cluster.start(
        "proxy", cluster.binary, command, "start", *flags, is_ready=lambda: is_listening(listen)
    ).wait_until_ready()
    return listen


def start_reverse_proxy(cluster: Cluster, program: pathlib.Path, member: Member) -> str:
    listen, (arguments, config) = address(), REVERSE_PROXIES[program.name]
    (cluster.folder / "config").write_text(config.replace("LISTEN", listen).replace("MEMBER", member.address))
    environment = {"HOME": str(cluster.folder), "LD_LIBRARY_PATH": str(program.parent)}
    proxy = cluster.enter_context(Processes(cluster.folder, environment=environment))
    proxy.start("proxy", program, *arguments.split(), is_ready=lambda: is_listening(listen)).wait_until_ready()
    return listen


def slow_down(cluster: Cluster, endpoints: list[str], bytes_per_second: int) -> Iterator[str]:
    """Puts one link between the clients and all endpoints."""
    up, down = Direction(bytes_per_second), Direction(bytes_per_second)
    for endpoint in endpoints:
        listener = cluster.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1_024))
        # This ends a blocked `accept`.
        cluster.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=relay, args=(listener, endpoint, up, down), daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


class Direction:
    """One direction of a link, whose connections share its bandwidth."""

    def __init__(self, bytes_per_second: int) -> None:
        self.bytes_per_second, self.free_at, self.booking = bytes_per_second, 0.0, threading.Lock()

    def carry(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(16 << 10):
                with self.booking:
                    arrival = self.free_at = max(self.free_at, time.monotonic()) + len(data) / self.bytes_per_second
                time.sleep(max(arrival - time.monotonic(), 0))
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)


def relay(listener: socket.socket, endpoint: str, up: Direction, down: Direction) -> None:
    def serve(client: socket.socket) -> None:
        with client, contextlib.suppress(OSError), connect(endpoint) as server:
            for side in client, server:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            upload = threading.Thread(target=up.carry, args=(client, server), daemon=True)
            upload.start()
            down.carry(server, client)
            upload.join()

    with contextlib.suppress(OSError):
        while True:
            threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
