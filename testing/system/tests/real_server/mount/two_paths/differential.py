"""Runs real tools between the two paths of some files, in random order with syncs and purges.

After each step, a file has its expected contents, or they can be recovered. The manual names the
exceptions: a tool that writes to the backing file system destroys the data that is not buffered,
and so does a copy to it that is followed by a removal.

Usage: differential.py SEED STEPS
"""

import json
import os
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path

BACKING, MOUNT = Path(os.environ["B"]), Path(os.environ["M"])
UNMOUNTED = Path(os.environ["SITE"]) / "unmounted"
NAMES = ["a", "b", "c"]
SHUTIL = "python3 -c 'import shutil, sys; shutil.%s(*sys.argv[1:])' $from/$file $to/$file"
TOOLS = [
    "rsync -a $from/ $to/",
    "rsync -a --ignore-times $from/$file $to",
    "cd $from && rsync -a . $to",
    "tar -C $from -c . | tar -C $to -x",
    "tar -C $from -c $file | tar -C $to -x",
    "cp $from/$file $to",
    "cp -a $from/. $to",
    "cp --remove-destination $from/$file $to/$file",
    "mv $from/$file $to",
    "cd $to && mv $from/$file .",
    "install -m 644 $from/$file $to",
    SHUTIL % "copy",
    SHUTIL % "move",
]


def bbctl(*words, check=True):
    done = subprocess.run(["bbctl", *map(str, words)], capture_output=True, text=True, check=False)
    assert not check or done.returncode == 0, done
    return done


def read(path):
    try:
        return path.read_bytes()
    except OSError:
        return None


def listed():
    listing = json.loads(bbctl("data", "list", "--json").stdout)
    return listing["files"] + listing["retained"]


class File:
    def __init__(self, name):
        self.name = name
        self.url = f"bb:/run/{name}"
        self.path = MOUNT / "run" / name
        self.contents = b""
        # The buffer has the contents from this offset on.
        self.buffered_from = 0

    def rewrite(self):
        self.contents = random.randbytes(random.choice([700, 40_000, 1_500_000]))
        self.buffered_from = 0
        self.path.write_bytes(self.contents)

    def append(self):
        tail = random.randbytes(random.choice([10, 30_000]))
        with self.path.open("ab") as file:
            file.write(tail)
        self.contents += tail

    def sync(self):
        done = bbctl("sync", self.url, check=False)
        if done.returncode != 0:
            assert "--force buffer" in done.stderr, done
            bbctl("sync", "--force", "buffer", self.url)
        assert read(BACKING / "run" / self.name) == self.contents

    def purge(self):
        self.sync()
        bbctl("purge", self.url)
        self.buffered_from = len(self.contents)

    def prestage(self):
        self.sync()
        bbctl("prestage", self.url)
        self.buffered_from = 0

    def recovered_versions(self):
        # A file that was only prestaged is listed without a path.
        for entry in listed():
            if entry["path"] in (f"/run/{self.name}", None, ""):
                directory = Path("recovered")
                shutil.rmtree(directory, ignore_errors=True)
                bbctl("data", "recover", "--fill-from", MOUNT, directory, entry["id"], check=False)
                copies = (path for path in directory.rglob("*") if path.suffix != ".jsonl")
                yield from filter(None, map(read, copies))

    def check(self, start):
        """Returns whether the file is intact, and fails if its data from `start` on is lost."""
        found = read(self.path)
        if found == self.contents:
            return True
        wanted = self.contents[start:]
        deadline = time.monotonic() + 30
        while wanted and not any(
            version[start:] == wanted for version in [found or b"", *self.recovered_versions()]
        ):
            assert time.monotonic() < deadline, (self.name, start, found and len(found), listed())
            time.sleep(0.2)
        return False


def use_tool(files, file):
    script = random.choice(TOOLS)
    is_preloaded = random.random() < 0.4
    is_inward = random.random() < 0.5 or "shutil.move" in script
    paths = [BACKING / "run", (UNMOUNTED if is_preloaded else MOUNT) / "run"]
    source, target = paths if is_inward else reversed(paths)
    prefix = ["bbctl", "run", "--preload", "--mount-point", UNMOUNTED, "--"] if is_preloaded else []
    variables = {**os.environ, "from": source, "to": target, "file": file.name}
    done = subprocess.run(
        [*prefix, "bash", "-c", script], env=variables, capture_output=True, check=False
    )
    print(f"  from={source} file={file.name} {script}: {done.returncode}")
    damaged = [each for each in files if not each.check(0 if is_inward else each.buffered_from)]
    for entry in listed():
        bbctl("data", "discard", "--yes", entry["id"], check=False)
    for each in files:
        if each in damaged:
            print(f"  {each.name} needed its recovery")
            each.path.unlink(missing_ok=True)
            each.rewrite()
            continue
        # The tool may have replaced the file with an equal one, which is not buffered.
        counts = json.loads(bbctl("frag-stat", "--json", each.url).stdout.splitlines()[0])
        buffered = counts["dirty"] + counts["clean"]
        each.buffered_from = max(each.buffered_from, len(each.contents) - buffered)


def main(seed, steps):
    random.seed(seed)
    print("seed", seed)
    (MOUNT / "run").mkdir()
    files = [File(name) for name in NAMES]
    for file in files:
        file.rewrite()
    actions = [File.rewrite, File.append, File.sync, File.purge, File.prestage]
    for step in range(steps):
        file = random.choice(files)
        if random.random() < 0.4:
            print(step, "tool")
            use_tool(files, file)
        else:
            action = random.choice(actions)
            print(step, action.__name__, file.name)
            action(file)
            assert read(file.path) == file.contents


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
