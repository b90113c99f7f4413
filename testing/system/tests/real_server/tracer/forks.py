"""Forks children that share a descriptor, one of which starts another program."""

import os
import subprocess

shared = os.open("shared", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
for _ in range(3):
    if os.fork() == 0:
        for _ in range(3):
            os.write(shared, b"child\n")
        with open("tree/in") as source, open("child", "w") as target:
            target.writelines(source)
        os._exit(0)
    os.wait()
    subprocess.run(["echo", "program"], stdout=shared, check=True)
