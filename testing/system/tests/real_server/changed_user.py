"""Opens a private file as root, and becomes another user. Arguments: the interface, the file, and
the C library. It prints a line when it is ready for the server's restart."""

import ctypes
import errno
import os
import sys

interface, path, library = sys.argv[1:]
is_native = interface == "c"
library = ctypes.CDLL(library if is_native else None, use_errno=True)
if is_native:
    library.ime_native_init()


def call(name, *arguments):
    return getattr(library, "ime_native_" + name if is_native else name)(*arguments)


def write(fd, data):
    assert call("write", fd, data, ctypes.c_size_t(len(data))) == len(data), ctypes.get_errno()


fd = call("open", path.encode(), os.O_CREAT | os.O_WRONLY, 0o600)
write(fd, b"root ")
os.setgroups([])
os.setgid(4242)
os.setuid(4242)
write(fd, b"user ")
print("ready", flush=True)
sys.stdin.readline()
write(fd, b"x" * 3_000_000)
assert call("fsync", fd) == 0, ctypes.get_errno()
assert call("close", fd) == 0, ctypes.get_errno()
assert call("open", path.encode(), os.O_RDONLY, 0) == -1
assert ctypes.get_errno() == errno.EACCES
