"""Uses the pages of one file on two mounts, whose directories are the arguments."""

import mmap
import os
import sqlite3
import sys
from collections.abc import Callable

PAGE = mmap.PAGESIZE
ROUNDS = 40
MOUNTS = sys.argv[1:]


def on_both(work: Callable[[int], None]) -> None:
    children = []
    for host in range(2):
        if (child := os.fork()) == 0:
            work(host)
            os._exit(0)
        children.append(child)
    assert [os.waitpid(child, 0)[1] for child in children] == [0, 0], work.__name__


def open_on(host: int, name: str, flags: int = os.O_RDWR | os.O_CREAT) -> int:
    return os.open(f"{MOUNTS[host]}/{name}", flags)


def take_turns(host: int) -> None:
    """Each host spins on a page until the other has stored its next number there."""
    with mmap.mmap(open_on(host, "turns"), 3 * PAGE) as pages:
        for turn in range(host, ROUNDS, 2):
            while pages[0] != turn:
                os.sched_yield()
            assert pages[2 * PAGE] == turn
            pages[2 * PAGE] = turn + 1
            pages[0] = turn + 1


def share_a_page(host: int) -> None:
    """The first host stores to a page, and the second writes to other bytes of it."""
    fd = open_on(host, "mixed")
    with mmap.mmap(fd, PAGE) as page:
        for at in range(host, 2 * ROUNDS, 2):
            if host == 0:
                page[at] = 1
            else:
                os.pwrite(fd, b"\1", at)
                assert page[at] == 1
    os.close(fd)


def insert_rows(host: int) -> None:
    database = sqlite3.connect(f"{MOUNTS[host]}/wal.db", timeout=120, isolation_level=None)
    for _ in range(ROUNDS):
        database.execute("insert into rows values(randomblob(3000))")
    database.close()


def follow_a_growing_file() -> None:
    """As in LMDB, the first page tells of later ones, and the reader never asks for the size."""
    writer = open_on(0, "growing")
    os.ftruncate(writer, ROUNDS * PAGE)
    reader = open_on(1, "growing", os.O_RDONLY)
    with mmap.mmap(reader, 0, prot=mmap.PROT_READ) as pages:
        os.ftruncate(writer, PAGE)
        assert os.fstat(reader).st_size == PAGE
        for last in range(1, ROUNDS):
            os.pwrite(writer, b"data", last * PAGE)
            os.pwrite(writer, bytes([last]), 0)
            assert pages[0] == last and pages[last * PAGE] == ord("d")


def splice(flags: int) -> None:
    writer = open_on(0, "spliced")
    os.pwrite(writer, b"old", 0)
    reader = open_on(1, "spliced", flags)
    output, pipe = os.pipe()
    for data in b"old", b"new":
        os.pwrite(writer, data, 0)
        assert os.read(output, os.sendfile(pipe, reader, 0, 3)) == data
    os.close(reader)


for name, size in ("turns", 3 * PAGE), ("mixed", PAGE):
    with open(f"{MOUNTS[0]}/{name}", "wb") as file:
        file.truncate(size)
on_both(take_turns)
on_both(share_a_page)
assert os.read(open_on(0, "mixed", os.O_RDONLY), 2 * ROUNDS) == b"\1" * 2 * ROUNDS

created = sqlite3.connect(f"{MOUNTS[0]}/wal.db")
created.executescript("pragma journal_mode=wal; create table rows(data)")
created.close()
on_both(insert_rows)
counted = sqlite3.connect(f"{MOUNTS[1]}/wal.db").execute("select count(*) from rows")
assert counted.fetchone() == (2 * ROUNDS,)

follow_a_growing_file()
splice(os.O_RDONLY)
splice(os.O_RDWR)
