"""Passes `ime:` paths to functions of the C library. Usage: prefixed.py BACKING_PATH"""

import ctypes
import os
import shutil
import sys

libc = ctypes.CDLL(None, use_errno=True)
libc.mkdtemp.restype = libc.realpath.restype = ctypes.c_char_p

template = ctypes.create_string_buffer(b"ime://project/XXXXXX")
directory = libc.mkdtemp(template).decode()
assert directory == template.value.decode(), directory
assert directory.startswith("ime://project/"), directory

template = ctypes.create_string_buffer(f"{directory}/XXXXXX.txt".encode())
os.write(libc.mkstemps(template, 4), b"data")
os.mkdir(f"{directory}/inner")
os.mkdir(f"{directory}/inner/deep")
os.rename(template.value, f"{directory}/inner/file")
os.symlink("inner/deep", f"{directory}/link")
os.link(f"{directory}/link/../file", f"{directory}/twin")
os.setxattr(f"{directory}/twin", "user.name", b"value")
os.utime(f"{directory}/twin", (1, 2))

absolute = directory.replace("ime://", f"ime://{sys.argv[1]}/")
status = os.stat(f"{absolute}/inner/file")
assert (status.st_size, status.st_nlink, status.st_mtime) == (4, 2, 2), status
assert sorted(os.listdir(absolute)) == ["inner", "link", "twin"]
found = (ctypes.c_size_t * 9)()
assert libc.glob(f"{directory}/*i*".encode(), 0, None, found) == 0
assert found[0] == len(os.listdir(directory))
real = libc.realpath(f"{directory}/link".encode(), None)
assert real.startswith(b"/"), real
assert os.path.samefile(real, f"{directory}/inner/deep")
assert not os.path.exists("ime://../etc/passwd")
shutil.rmtree(directory)
