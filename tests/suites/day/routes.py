"""The servers of one case, and the link to them."""

import contextlib
import http.client
import pathlib
import re
import socket
import threading
import time
from collections.abc import Callable, Sequence

from suites.common.suite import HUNG, Process, free_port, member_flags

# The lines of a server log that explain no failure.
NOISE = re.compile('"level":"info"|took too long|request stats|invalid auth token|secret file is world-readable')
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


def is_healthy(at: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(at, timeout=HUNG)) as connection:
        connection.request("GET", "/health")
        return connection.getresponse().status == http.HTTPStatus.OK


def is_listening(at: str) -> bool:
    connect(at).close()
    return True


class Servers:
    """Members, and what clients reach them through. They end with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, binary: str, directory: pathlib.Path, tls: list[str]) -> None:
        """`tls` has the flags for a certificate, if clients use TLS."""
        self.stack, self.binary, self.directory, self.tls = stack, binary, directory, tls
        self.processes: list[Process] = []
        self.members: list[Process] = []
        # The addresses of the members for peers and for a proxy, and those that the clients use.
        self.peers: list[str] = []
        self.plain: list[str] = []
        self.endpoints: list[str] = []

    def run(self, name: str, arguments: list[str], is_ready: Callable[[], bool], inside: Sequence[str] = ()) -> Process:
        process = Process([*inside, self.binary, *arguments], self.directory / f"{name}.log", is_ready)
        self.stack.callback(process.kill)
        self.processes.append(process)
        return process

    def usage(self) -> str:
        """The CPU time and the peak memory of all processes together. Call it once, at the end."""
        for process in self.processes:
            process.account()
        cpu = sum(process.cpu_seconds for process in self.processes)
        return f"CPU {cpu:5.2f} s, {sum(process.peak_megabytes for process in self.processes):4.0f} MB"

    def serve(self, name: str, peer: str, flags: list[str]) -> Process:
        plain, secure = address(), address()
        urls = f"http://{plain},https://{secure}" if self.tls else f"http://{plain}"
        self.plain.append(plain)
        self.endpoints.append(secure if self.tls else plain)
        common = [*member_flags(name, self.directory / name, urls, peer), *self.tls]
        # A busy machine must cause no election and no timeout.
        common += ["--unsafe-no-fsync", "--election-timeout=5000"]
        return self.run(name, common + flags, lambda: is_healthy(plain))

    def start_members(self, count: int, flags: list[str]) -> None:
        self.peers = [f"http://{address()}" for _ in range(count)]
        cluster = "--initial-cluster=" + ",".join(f"m{at}={peer}" for at, peer in enumerate(self.peers))
        self.members = [self.serve(f"m{at}", peer, [cluster, *flags]) for at, peer in enumerate(self.peers)]
        for member in self.members:
            member.wait_until_ready()

    def start_replica(self, flags: list[str]) -> None:
        self.endpoints = []
        sources = [f"--replica-of={','.join(self.peers)}", f"--replica-max-lag={HUNG}s"]
        self.serve("replica", f"http://{address()}", sources + flags).wait_until_ready()

    def start_proxy(self, command: str) -> None:
        listen = address()
        flags = [f"--listen-addr={listen}", f"--endpoints={','.join(self.plain)}"]
        if command == "grpc-proxy":
            flags += [f"--advertise-client-url={listen}", f"--data-dir={self.directory / 'proxy'}", *self.tls]
        self.run("proxy", [command, "start", *flags], lambda: is_listening(listen)).wait_until_ready()
        self.endpoints = [listen]

    def start_reverse_proxy(self, program: pathlib.Path) -> None:
        listen, (arguments, config) = address(), REVERSE_PROXIES[program.name]
        (self.directory / "config").write_text(config.replace("LISTEN", listen).replace("MEMBER", self.plain[0]))
        environment = {"HOME": str(self.directory), "LD_LIBRARY_PATH": str(program.parent)}
        command, log = [str(program), *arguments.split()], self.directory / "proxy.log"
        proxy = Process(command, log, lambda: is_listening(listen), cwd=self.directory, environment=environment)
        self.stack.callback(proxy.kill)
        proxy.wait_until_ready()
        self.endpoints = [listen]

    def slow_down(self, bytes_per_second: int) -> None:
        """Puts one link between the clients and all endpoints."""
        up, down = Direction(bytes_per_second), Direction(bytes_per_second)
        for at, endpoint in enumerate(self.endpoints):
            listener = self.stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1_024))
            # This ends a blocked `accept`.
            self.stack.callback(listener.shutdown, socket.SHUT_RDWR)
            threading.Thread(target=relay, args=(listener, endpoint, up, down), daemon=True).start()
            self.endpoints[at] = f"127.0.0.1:{listener.getsockname()[1]}"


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
