#!/usr/bin/python3
"""Rewrites and verifies files in the current directory, until the file in its argument exists."""

import os
import random
import sys
import time

FILES = 48
BYTES_MAX = 1 << 20
# The servers and Ansible need the CPU more than the workload does.
PAUSE_SECONDS = 0.3


def content(version: int) -> bytes:
    generator = random.Random(version)
    return generator.randbytes(generator.randrange(1, BYTES_MAX))


def write(version: int) -> None:
    with open(f"file-{version % FILES}", "wb") as file:
        file.write(content(version))
        file.flush()
        os.fsync(file.fileno())


def verify(version: int) -> None:
    with open(f"file-{version % FILES}", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if file.read() != content(version):
            sys.exit(f"{file.name} does not have the content of version {version}")


def main() -> None:
    count, longest = 0, 0.0
    while not os.path.exists(sys.argv[1]):
        start = time.monotonic()
        write(count)
        count += 1
        verify(random.randrange(max(0, count - FILES), count))
        longest = max(longest, time.monotonic() - start)
        print(count, flush=True)
        time.sleep(PAUSE_SECONDS)
    for version in range(max(0, count - FILES), count):
        verify(version)
    print(f"{count} files written and {count} read; the longest wait was {longest:.1f} s")


if __name__ == "__main__":
    main()
