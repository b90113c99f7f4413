"""Cached writes must be visible to every other way of reaching the file."""

import fcntl
import mmap
import os
import subprocess


def written(name: str) -> int:
    fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    # The first write is not cached.
    os.write(fd, b"d")
    os.write(fd, b"ata")
    return fd


assert os.fstat(written("f1")).st_size == len("data")
assert os.lseek(written("f2"), 0, os.SEEK_END) == len("data")
written("f3")
assert os.path.getsize("f3") == len("data")
written("f4")
assert subprocess.check_output(["cat", "f4"]) == b"data"

fd = written("f5")
assert os.pread(fd, 9, 0) == b"data"
os.truncate("f5", 0)
os.truncate("f5", 4)
assert os.pread(fd, 9, 0) == bytes(4)
os.close(os.open("f5", os.O_WRONLY | os.O_TRUNC))
assert os.pread(fd, 9, 0) == b""

fd = written("f6")
with open("f6", "ab", buffering=0) as appender:
    appender.write(b"more")
assert os.pread(fd, 9, 0) == b"datamore"

fd = written("f7")
mapping = mmap.mmap(fd, 4)
os.close(fd)
fd = os.open("f7", os.O_RDONLY)
assert os.pread(fd, 9, 0) == mapping[:] == b"data"
mapping[:] = b"DATA"
assert os.pread(fd, 9, 0) == b"DATA"

fd = written("f8")
os.utime(fd, (1, 1))
os.close(fd)
assert os.stat("f8").st_mtime == 1

# The cache's own descriptors must not take the lock with them.
fd = written("f9")
fcntl.lockf(fd, fcntl.LOCK_EX)
assert os.pread(os.open("f9", os.O_RDONLY), 9, 0) == b"data"
probe = "import fcntl; fcntl.lockf(open('f9', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
assert subprocess.run(["python3", "-c", probe], capture_output=True, check=False).returncode == 1

fd = written("f10")
if os.fork() == 0:
    os.write(fd, b"child")
    os._exit(0)
os.wait()
os.write(fd, b"parent")
assert os.pread(fd, 99, 0) == b"datachildparent"

fd = written("f11")
os.closerange(fd + 1, 4096)
os.write(fd, b"!")
os.close(fd)
with open("f11") as file:
    assert file.read() == "data!"

# A lock on another file orders the changes of two processes.
written("f12")
bump = """
import fcntl, os
lock, fd = open('lock', 'w'), os.open('f12', os.O_RDWR)
for _ in range(200):
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.pwrite(fd, b'%08d' % (int(os.pread(fd, 8, 0).replace(b'data', b'0')) + 1), 0)
    fcntl.flock(lock, fcntl.LOCK_UN)
"""
for child in [subprocess.Popen(["python3", "-c", bump]) for _ in range(2)]:
    assert child.wait() == 0
with open("f12") as file:
    assert file.read() == "00000400"
