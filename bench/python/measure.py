"""The measurements of `bench --python`. Prints each figure's rates in MB/s, as JSON.

Arguments: the C library, the size in bytes, the rounds, and optionally a directory on a mount.
"""

import ctypes
import json
import os
import shutil
import sys
import time
import warnings
from collections import defaultdict
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed.checkpoint as dcp

import burstbay
from burstbay.checkpoint import Writer

REQUEST_BYTES = 8 << 20


def with_python(path: str, buffer: bytearray, count: int, writes: bool) -> None:
    with burstbay.FileSystem().open(path, "wb" if writes else "rb") as file:
        for _ in range(count):
            if (file.write if writes else file.readinto)(buffer) != len(buffer):
                raise OSError(f"{path}: short transfer")


def with_c(library: ctypes.CDLL, path: str, buffer: bytearray, count: int, writes: bool) -> None:
    flags = os.O_WRONLY | os.O_CREAT if writes else os.O_RDONLY
    fd = library.ime_native_open(f"ime://{path.lstrip('/')}".encode(), flags, 0o644)
    memory = (ctypes.c_char * len(buffer)).from_buffer(buffer)
    call = library.ime_native_write if writes else library.ime_native_read
    for _ in range(count):
        if call(fd, memory, ctypes.c_size_t(len(buffer))) != len(buffer):
            raise OSError(f"{path}: short transfer")
    if library.ime_native_close(fd) != 0:
        raise OSError(f"{path}: close failed")


def main(library_path: str, size: int, rounds: int, mount: str | None) -> None:
    fs, library = burstbay.FileSystem(), ctypes.CDLL(library_path)
    library.ime_native_init()
    buffer, count = bytearray(os.urandom(REQUEST_BYTES)), size // REQUEST_BYTES
    model = {f"layer{number}": torch.rand(REQUEST_BYTES // 4) for number in range(count)}
    figures: dict[str, list[float]] = defaultdict(list)

    def measure(name: str, work: Callable[[], object]) -> None:
        began = time.perf_counter()
        work()
        figures[name].append(count * REQUEST_BYTES / 1e6 / (time.perf_counter() - began))

    clients: list[tuple[str, Callable[..., None]]] = [("python", with_python)]
    clients.append(("c", partial(with_c, library)))
    # The first round connects, and faults the clients' buffers in.
    for _ in range(1 + rounds):
        for name, transfer in clients:
            measure(f"write {name}", partial(transfer, "/file", buffer, count, True))
            measure(f"read {name}", partial(transfer, "/file", buffer, count, False))
            fs.rm("/file")
        clients.reverse()
        measure("save python", partial(dcp.save, model, storage_writer=Writer("/checkpoint")))
        fs.rm("/checkpoint", recursive=True)
        if mount:
            measure("save mount", partial(dcp.save, model, checkpoint_id=f"{mount}/checkpoint"))
            shutil.rmtree(f"{mount}/checkpoint")
    library.ime_native_finalize()
    print(json.dumps({name: rates[1:] for name, rates in figures.items()}))


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "torch.distributed is")
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), next(iter(sys.argv[4:]), None))
