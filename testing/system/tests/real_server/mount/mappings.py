"""Checks that every call sees the stores to a shared mapping, without msync."""

import itertools
import mmap
import os
import tempfile
from collections.abc import Callable

SIZE = 1 << 20
START = 1 << 19
DATA = b"mapped!\n" * 1024
END = START + len(DATA)


def read(fd: int) -> bool:
    return os.pread(fd, len(DATA), START) == DATA


def copy(fd: int) -> bool:
    with open("copy", "w+b") as out:
        os.copy_file_range(fd, out.fileno(), len(DATA), START, 0)
        return out.read() == DATA


def send(fd: int) -> bool:
    with tempfile.TemporaryFile() as out:
        os.sendfile(out.fileno(), fd, START, len(DATA))
        return os.pread(out.fileno(), SIZE, 0) == DATA


def seek_data(fd: int) -> bool:
    return os.lseek(fd, START, os.SEEK_DATA) == START


def seek_hole(fd: int) -> bool:
    return os.lseek(fd, START, os.SEEK_HOLE) >= END


def overwrite(fd: int) -> bool:
    os.pwrite(fd, b"new", START)
    return mapping[START:END] == b"new" + DATA[3:]


READS: list[Callable[[int], bool]] = [read, copy, send, seek_data, seek_hole]
CASES = [
    *itertools.product(READS, [None, os.O_RDONLY, os.O_RDWR, os.O_RDWR | os.O_APPEND]),
    *itertools.product([overwrite, seek_data], [None, os.O_WRONLY]),
]

for (check, flags), is_unlinked in itertools.product(CASES, [False, True]):
    mapped = os.open("file", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    os.ftruncate(mapped, SIZE)
    # An open or a close after the stores would write the pages back.
    other = os.dup(mapped) if flags is None else os.open("file", flags)
    with mmap.mmap(mapped, SIZE) as mapping:
        os.close(mapped)
        os.rename("file", "renamed")
        if is_unlinked:
            os.unlink("renamed")
        mapping[START:END] = DATA
        assert check(other), (check.__name__, flags, is_unlinked)
    os.close(other)
