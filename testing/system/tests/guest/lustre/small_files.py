"""Creates or removes small files, from 16 threads in four directories."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

THREADS = 16
action, top, count = sys.argv[1:]


def work(thread):
    directory = Path(top, str(thread % 4))
    if action == "remove":
        for file in directory.glob(f"{thread}.*"):
            file.unlink()
        return
    directory.mkdir(exist_ok=True)
    for number in range(int(count) // THREADS):
        (directory / f"{thread}.{os.getpid()}.{number}.dat").write_bytes(b"x" * 4096)


with ThreadPoolExecutor(THREADS) as pool:
    list(pool.map(work, range(THREADS)))
