"""What honest clients do. Each workload runs against any server, with any library."""

import collections
import functools
import queue
import random
import re
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

Task = Callable[[], object]


class Client(Protocol):
    most_watches: int
    resumes_watches: bool

    def put(self, keys: Sequence[str], size: int) -> None:
        """Writes one key with a put, or several with a transaction."""

    def sizes(self, prefix: str) -> list[int]:
        """Lists keys, and returns the lengths of their values."""

    def watch(self, prefix: str, deliver: Callable[[str, int], None]) -> None:
        """Watches from the first revision. Delivers the key and the length of each put, or an error and -1."""

    def lock(self, name: str) -> Task:
        """Waits for a lock, and returns the function that releases it."""

    def close(self) -> None: ...


class WrongResultError(Exception):
    """A lost event or a wrong response, which no error of etcd excuses."""


class Day:
    """One run of a workload: its clients, and the errors that they have got."""

    def __init__(self, clients: Sequence[Client], restarts: Sequence[Task], is_slow: bool, seed: int, patience: float):
        self.clients, self.restarts, self.is_slow, self.patience = clients, restarts, is_slow, patience
        self.random = random.Random(seed)
        self.errors: collections.Counter[str] = collections.Counter()
        self.wrong: list[str] = []
        self.last_progress = time.monotonic()

    def attempt(self, task: Task) -> bool:
        """Runs a task, and records its error without the numbers, which differ between runs."""
        try:
            task()
        except WrongResultError as error:
            self.wrong.append(str(error))
        except Exception as error:  # noqa: BLE001 (each library has its own)
            self.errors[re.sub(r"\d+", "N", str(error))[:200]] += 1
        else:
            return True
        finally:
            self.last_progress = time.monotonic()
        return False

    def together(self, tasks: Iterable[Task]) -> None:
        """Starts all tasks at the same moment, and waits for them."""
        start = threading.Event()
        threads = [threading.Thread(target=self.attempt_after, args=(start, task), daemon=True) for task in tasks]
        for thread in threads:
            thread.start()
        start.set()
        for thread in threads:
            while thread.is_alive():
                if time.monotonic() > self.last_progress + self.patience:
                    raise TimeoutError("a call gets no response")
                thread.join(1)

    def attempt_after(self, start: threading.Event, task: Task) -> None:
        start.wait()
        self.attempt(task)

    def fill(self, keys: Sequence[str], size: int) -> None:
        for first in range(0, len(keys), 100):
            self.clients[0].put(keys[first : first + 100], size)
            self.last_progress = time.monotonic()


class Events:
    """The events of some watchers, as (prefix, key, length)."""

    def __init__(self, day: Day) -> None:
        self.day = day
        self.arrived: queue.SimpleQueue[tuple[str, str, int]] = queue.SimpleQueue()

    def watch(self, client: Client, prefixes: Iterable[str]) -> None:
        for prefix in prefixes:
            client.watch(prefix, functools.partial(self.deliver, prefix))
            self.day.last_progress = time.monotonic()

    def deliver(self, prefix: str, key: str, size: int) -> None:
        self.arrived.put((prefix, key, size))

    def expect(self, missing: set[tuple[str, str, int]]) -> None:
        while missing:
            try:
                _, text, size = event = self.arrived.get(timeout=self.day.patience)
            except queue.Empty:
                raise WrongResultError(f"{len(missing)} events are lost, such as {min(missing)}") from None
            if size < 0:
                raise RuntimeError(text)
            missing.discard(event)


def check_list(client: Client, prefix: str, sizes: list[int]) -> None:
    if (found := client.sizes(prefix)) != sizes:
        raise WrongResultError(
            f"{prefix} has {len(found)} keys and {sum(found)} bytes, not {len(sizes)} and {sum(sizes)}"
        )


def bursts(day: Day) -> None:
    """One client sends 500 small puts at once, and then 300 large ones."""
    client = day.clients[0]
    for prefix, count, size in ("small/", 500, 200), ("large/", 30 if day.is_slow else 300, 500_000):
        sizes = [day.random.randint(size * 9 // 10, size) for _ in range(count)]
        day.together(functools.partial(client.put, [f"{prefix}{key:03}"], sizes[key]) for key in range(count))
        if not day.errors:
            check_list(client, f"{prefix}00", sizes[:10])


def uploads(day: Day) -> None:
    """One client sends 64 puts of 1 MB at once, three times."""
    client, keys = day.clients[0], [f"large/{key:03}" for key in range(64)]
    for size in 999_998, 999_999, 1_000_000:
        day.together(functools.partial(client.put, [key], size) for key in keys)
        if day.errors:
            return
        check_list(client, "large/06", [size] * 4)


def lists(day: Day) -> None:
    """One client lists many small keys while others poll a megabyte."""
    nodes, pollers, size = *((10_000, 4) if day.is_slow else (50_000, 60)), day.random.randint(1_000, 2_000)
    day.fill([f"config/{key}" for key in range(700)], size)
    day.fill([f"nodes/{key}" for key in range(nodes)], 1)

    def poll(client: Client) -> None:
        for _ in range(3):
            day.attempt(lambda: check_list(client, "config/", [size] * 700))

    polls = [functools.partial(poll, day.random.choice(day.clients[1:])) for _ in range(pollers)]
    day.together([*polls, lambda: check_list(day.clients[0], "nodes/", [1] * nodes)])


def watches(day: Day) -> None:
    """Five clients watch a thousand keys each, and one also watches all of them."""
    own = [[f"w/{at}/{key:04}" for key in range(client.most_watches)] for at, client in enumerate(day.clients)]
    keys, size, events = [key for keys in own for key in keys], day.random.randint(200, 400), Events(day)
    own[0] = ["w/", *own[0]]
    day.together(functools.partial(events.watch, *pair) for pair in zip(day.clients, own, strict=True))
    if not day.errors:
        day.random.shuffle(keys)
        day.fill(keys, size)
        events.expect({(prefix, key, size) for key in keys for prefix in ("w/", key)})


def lock(day: Day) -> None:
    """A queue of 200 sessions forms at one lock, and each writes a key while it holds the lock."""
    held = threading.Lock()

    def take_turn(client: Client) -> None:
        release = client.lock("lock")
        if not held.acquire(blocking=False):
            raise WrongResultError("two sessions hold the lock")
        day.attempt(lambda: client.put(["holder"], 10))
        held.release()
        release()

    day.together(functools.partial(take_turn, day.random.choice(day.clients)) for _ in range(200))


def restart(day: Day) -> None:
    """Clients write while three members are restarted in turn. A watcher gets every acknowledged write."""
    events, watcher, is_over = Events(day), day.clients[0], threading.Event()
    written, attempts = set(), threading.Semaphore(0)

    def write(client: Client, folder: str, size: int) -> None:
        number = 0
        while not is_over.wait(0.002):
            key = f"r/{folder}/{(number := number + 1)}"
            if day.attempt(functools.partial(client.put, [key], size)):
                written.add(("r/", key, size))
            attempts.release()

    def restart_all() -> None:
        try:
            for step in [lambda: None, *day.random.sample(day.restarts, len(day.restarts))]:
                step()
                while attempts.acquire(blocking=False):
                    pass
                for _ in range(50):
                    attempts.acquire()
        finally:
            is_over.set()

    if watcher.resumes_watches:
        events.watch(watcher, ["r/"])
    writers = [functools.partial(write, day.clients[at % 2], str(at), day.random.randint(1, 200)) for at in range(8)]
    day.together([*writers, restart_all])
    if not watcher.resumes_watches:
        events.watch(watcher, ["r/"])
    events.expect(written)


WORKLOADS = {workload.__name__: workload for workload in (bursts, uploads, lists, watches, lock, restart)}
