"""Keeps files open while the servers restart with another key. Arguments: the interface, a new
directory, and the C library. It prints a line when it is ready for each restart."""

import ctypes
import fcntl
import os
import sys

interface, top, library = sys.argv[1:]
library = ctypes.CDLL(library, use_errno=True) if interface == "c" else None
os.setgroups([]), os.setgid(4242), os.setuid(4242)


class Native:
    """The calls of `os` that this program needs, through the C API."""

    def call(self, name, *arguments):
        result = getattr(library, "ime_native_" + name)(*arguments)
        assert result >= 0, (name, os.strerror(ctypes.get_errno()))
        return result

    def open(self, path, flags, mode=0):
        return self.call("open", path.encode(), flags, mode)

    def pwrite(self, fd, data, at):
        return self.call("pwrite", fd, data, ctypes.c_size_t(len(data)), ctypes.c_long(at))

    def pread(self, fd, size, at):
        data = ctypes.create_string_buffer(size)
        size = self.call("pread", fd, data, ctypes.c_size_t(size), ctypes.c_long(at))
        return data.raw[:size]

    def __getattr__(self, name):
        def encode(value):
            return value.encode() if isinstance(value, str) else value

        return lambda *arguments: self.call(name, *map(encode, arguments))


api = Native() if library else os
if library:
    library.ime_native_init()
CREATE = os.O_CREAT | os.O_RDWR
CHUNK = 100_000
api.mkdir(top, 0o700)
files = {name: api.open(f"{top}/{name}", CREATE, 0o600) for name in ("plain", "old", "gone")}
files["log"] = api.open(f"{top}/log", CREATE | os.O_APPEND, 0o600)
files["0400"] = api.open(f"{top}/0400", os.O_CREAT | os.O_WRONLY, 0o400)
# The C API has no rename, so its file is renamed on the backing file system.
os.rename(*(f"{top}/{name}".removeprefix("ime://") for name in ("old", "new")))
api.unlink(f"{top}/gone")
if not library:
    fcntl.flock(files["plain"], fcntl.LOCK_EX)
    directory = os.open(top, os.O_RDONLY | os.O_DIRECTORY)
    os.chdir(top)

written = b""
for letter in b"ab":
    for fd in files.values():
        assert api.pwrite(fd, bytes([letter]) * CHUNK, len(written)) == CHUNK
    written += bytes([letter]) * CHUNK
    print("ready", flush=True)
    sys.stdin.readline()
    for name, fd in files.items():
        api.fsync(fd)
        assert name == "0400" or api.pread(fd, 3 * CHUNK, 0) == written, name
    if not library:
        assert [os.fstat(fd).st_nlink for fd in files.values()] == [1, 1, 0, 1, 1]
        fcntl.lockf(files["old"], fcntl.LOCK_EX)
        os.fchmod(files["old"], 0o640)
        assert (
            sorted(os.listdir(directory))
            == sorted(os.listdir("."))
            == ["0400", "log", "new", "plain"]
        )
        assert os.stat("new", dir_fd=directory).st_size == len(written)

for fd in files.values():
    api.close(fd)
for name in "plain", "new", "log", "0400":
    assert api.pread(api.open(f"{top}/{name}", os.O_RDONLY), 3 * CHUNK, 0) == written, name
