"""Counts the bytes that a running server has allocated and not freed.

Resident memory also has what the allocator keeps for later, which varies by megabytes. Counting in the server would cost each
request time. So this reads the page headers of mimalloc 3 from outside, as a debugger does; see its `types.h` and `page-map.c`.
"""

import functools
import os
import pathlib
import re
import struct
import subprocess

# Of `mi_page_t`: used, capacity, xthread_free, block_size, page_start.
PAGE = struct.Struct("16xHH12xQQQ")
# The page map has two levels. A table of the second has a pointer for each slice of the address space.
SLICE = 1 << 16
TABLE = 1 << 13


@functools.cache
def page_map(binary: str) -> int:
    symbols = subprocess.run(["nm", "--no-sort", binary], capture_output=True, text=True, check=True).stdout
    if not (found := re.search(r"^(\w+) . _mi_page_map$", symbols, re.MULTILINE)):
        raise RuntimeError(f"{binary} is stripped, or does not use mimalloc 3")
    return int(found[1], 16)


def live_bytes(pid: int) -> int:
    """The server runs on meanwhile, so what it allocates and frees in these milliseconds may count or not.

    Raises OSError if it exits.
    """
    binary = os.readlink(f"/proc/{pid}/exe")
    maps = re.findall(r"^(\w+)-(\w+) (.*)", pathlib.Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE)
    base = min((int(start, 16) for start, _, rest in maps if rest.endswith(binary)), default=0)
    writable = [(int(start, 16), int(end, 16) - 1) for start, end, rest in maps if rest.startswith("rw")]
    span = SLICE * TABLE
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:

        def read(address: int, length: int) -> bytes:
            if len(data := os.pread(memory.fileno(), length, address)) < length:
                raise ProcessLookupError
            return data

        def pointers(address: int, count: int = 1) -> tuple[int, ...]:
            return struct.unpack(f"{count}Q", read(address, 8 * count))

        def live_in(page: int) -> int:
            used, capacity, freed, size, start = PAGE.unpack(read(page, PAGE.size))
            if used > capacity or not 0 <= start - page <= span:
                return 0  # It has just been freed.
            # Blocks that another thread has freed count as used until their owner collects them. The lowest bit is a flag.
            freed &= ~1
            while used and start <= freed < start + capacity * size:
                used, freed = used - 1, pointers(freed)[0]
            return int(used * size)

        root = pointers(base + page_map(binary))[0]
        tables = {pointers(root + 8 * at)[0] for low, high in writable for at in range(low // span, high // span + 1)}
        total = sum(map(live_in, {page for table in tables - {0} for page in pointers(table, TABLE)} - {0}))
    if not total:
        raise RuntimeError("the layout of mimalloc's pages has changed")
    return total
