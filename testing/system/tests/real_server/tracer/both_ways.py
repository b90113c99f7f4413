"""Reads a file forwards and then backwards."""

import os
import sys
import time

fd = os.open(sys.argv[1], os.O_RDONLY)
offsets = list(range(0, os.fstat(fd).st_size, 16384))
for offset in offsets + offsets[::-1]:
    os.pread(fd, 16384, offset)
    time.sleep(0.0001)
