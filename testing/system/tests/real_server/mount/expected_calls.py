"""Checks O_TMPFILE and fallocate in the directory argv[1], whose path in the buffer is argv[2]."""

import ctypes
import errno
import os
import subprocess
import sys

DIRECTORY, IN_BUFFER, BACKING, BBCTL = sys.argv[1:]
LIBC = ctypes.CDLL(None, use_errno=True)
AT_FDCWD = -100
AT_SYMLINK_FOLLOW = 0x400
PUNCH = 0x03
ZERO = 0x10
MIB = 1 << 20


def status(result: int) -> int:
    return ctypes.get_errno() if result else 0


def link(fd: int, name: str) -> int:
    source = f"/proc/{os.getpid()}/fd/{fd}".encode()
    target = f"{DIRECTORY}/{name}".encode()
    return status(LIBC.linkat(AT_FDCWD, source, AT_FDCWD, target, AT_SYMLINK_FOLLOW))


def fallocate(fd: int, mode: int, offset: int, length: int) -> int:
    return status(LIBC.fallocate(fd, mode, ctypes.c_long(offset), ctypes.c_long(length)))


def bbctl(verb: str) -> None:
    environment = {**os.environ, "LD_PRELOAD": ""}
    subprocess.run([BBCTL, verb, "-r", IN_BUFFER], env=environment, check=True)


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


os.umask(0o027)
os.chown(DIRECTORY, 0, 5000)
os.chmod(DIRECTORY, 0o2777)
data = bytearray(os.urandom(3 * MIB))
fd = os.open(DIRECTORY, os.O_TMPFILE | os.O_RDWR, 0o666)
os.write(fd, data)
os.fsync(fd)
found = os.fstat(fd)
assert (found.st_nlink, found.st_mode, found.st_gid) == (0, 0o100640, 5000), found
assert os.listdir(DIRECTORY) == []
assert link(fd, "f/") == errno.ENOENT
assert link(fd, "f") == 0
assert link(fd, "f") == errno.EEXIST
assert os.fstat(fd).st_nlink == 1
bbctl("sync")
assert read(f"{BACKING}/f") == data, "a sync finds the file while it is open"
os.close(fd)

fd = os.open(DIRECTORY, os.O_TMPFILE | os.O_WRONLY | os.O_EXCL, 0o600)
os.write(fd, data)
assert link(fd, "never") == errno.ENOENT
os.close(fd)

for index, flags in enumerate([os.O_RDWR, os.O_WRONLY | os.O_APPEND]):
    bbctl("purge")
    fd = os.open(f"{DIRECTORY}/f", flags)
    start = 5 + index * (MIB + 100)
    assert fallocate(fd, PUNCH, start, MIB + 7) == 0
    data[start : start + MIB + 7] = bytes(MIB + 7)
    assert fallocate(fd, PUNCH, len(data) - 9, 1 << 40) == 0
    assert fallocate(fd, ZERO, len(data) - 20, 30) == 0
    data[-20:] = bytes(30)
    os.close(fd)
    assert read(f"{DIRECTORY}/f") == data
    bbctl("sync")
    assert read(f"{BACKING}/f") == data

for size in range(30):
    os.truncate(f"{DIRECTORY}/f", size)
    found = os.stat(f"{DIRECTORY}/f")
    assert found.st_ctime_ns >= found.st_mtime_ns, found

fd = os.open(DIRECTORY, os.O_TMPFILE | os.O_RDWR, 0o600)
os.pwrite(fd, b"end", 1 << 39)
assert fallocate(fd, PUNCH, 0, 1 << 40) == 0, "holes need no room"
assert os.pread(fd, 9, 1 << 39) == bytes(3)
assert os.listdir(BACKING) == ["f"]
