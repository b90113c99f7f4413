"""Copies through the buffer (step 7), during failures (10), and to the backing file system (13)."""

import contextlib
import hashlib
import os
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Iterator, Optional

from ..host import CONFIG, Host, Json
from .fabric import watch_path
from .results import Results, SkipError, require
from .servers import cluster_at, obstacle

MIB = 1 << 20
LARGE_FILES = 8
SMALL_SIZES = [0, 1, 3901, 4096, 47008] * 20
# A copy of 5 MiB/s sends requests throughout a restart, and does not fill a small buffer.
PAUSE_SECONDS = 0.2
# A client has sent part of this much input when it is killed.
VICTIM_BYTES = 16 * MIB


def make_tree(directory: Path, total: int) -> None:
    """Writes at least `total` random bytes. The large files end inside a block."""
    for number, size in enumerate([total // LARGE_FILES + 1] * LARGE_FILES + SMALL_SIZES):
        with (directory / str(number)).open("wb") as file:
            for offset in range(0, size, MIB):
                file.write(os.urandom(min(MIB, size - offset)))


def file_digest(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        for chunk in iter(lambda: file.read(MIB), b""):
            digest.update(chunk)
    return digest.hexdigest()


def tree_digest(directory: Path) -> str:
    """Takes the place of `diff -r`, because the original is on another host."""
    lines = sorted(f"{path.name} {file_digest(path)}\n" for path in directory.iterdir())
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def bbctl(host: Host, run: Json, *arguments: str) -> float:
    """Returns the command's duration in seconds."""
    start = time.monotonic()
    host.run("bbctl", f"--timeout={run['timeout']}", *arguments)
    return time.monotonic() - start


@contextlib.contextmanager
def local_directory(run: Json) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix=run["name"], dir=run["local"]) as path:
        yield Path(path)


def write(host: Host, results: Results, run: Json, client: str) -> Json:
    with results.check(7, "write") as row, local_directory(run) as tree:
        make_tree(tree, run["bytes"])
        bbctl(host, run, "mkdir", "-p", f"bb:/{run['name']}")
        target = f"bb:/{run['name']}/{client}"
        with watch_path(host, results, run, is_sent=True):
            seconds = bbctl(host, run, "cp", "-r", "--fsync", str(tree), target)
        row["rates"]["client write"] = run["bytes"] / seconds
        return {"digest": tree_digest(tree)}
    return {"digest": None}


def read(host: Host, results: Results, run: Json, writer: str, digest: Optional[str]) -> None:
    with results.check(7, f"read of the tree of {writer}") as row, local_directory(run) as local:
        if not digest:
            raise SkipError("the tree was not written")
        with watch_path(host, results, run, is_sent=False):
            seconds = bbctl(host, run, "cp", "-r", f"bb:/{run['name']}/{writer}", f"{local}/tree")
        row["rates"]["client read"] = run["bytes"] / seconds
        require(tree_digest(local / "tree") == digest, "the copy differs from the original")


def start_copy(host: Host, run: Json, target: str, log: Path) -> "subprocess.Popen[bytes]":
    """A copy from a pipe stays in progress until the caller ends it."""
    command = [host.find("bbctl") or "bbctl", f"--timeout={run['timeout']}", "cp", "--fsync"]
    with log.open("ab") as file:
        return subprocess.Popen(
            [*command, "-", target],
            stdin=subprocess.PIPE,
            stdout=file,
            stderr=file,
            env={**os.environ, "IM_CLIENT_CFG_FILE": CONFIG},
        )


def survive(host: Host, results: Results, run: Json, client: str) -> None:
    """Kills one copy, and continues another until the playbook creates the stop file."""
    stem = f"bb:/{run['name']}/{client}"
    with results.check(10, "copy") as row, local_directory(run) as local:
        digest = hashlib.sha256()
        deadline = time.monotonic() + 2 * run["timeout"]
        log = local / "log"
        copy = start_copy(host, run, f"{stem}.survivor", log)
        # The log has the reason for a broken pipe.
        with contextlib.suppress(BrokenPipeError), copy:
            with start_copy(host, run, f"{stem}.victim", log) as victim:
                assert victim.stdin and copy.stdin
                victim.stdin.write(os.urandom(VICTIM_BYTES))
                victim.stdin.flush()
                victim.kill()
            bbctl(host, run, "mkdir", f"{stem}.ready")
            while not os.path.exists(run["stop_file"]):
                require(time.monotonic() < deadline, "the playbook did not end the copy")
                chunk = os.urandom(MIB)
                digest.update(chunk)
                copy.stdin.write(chunk)
                time.sleep(PAUSE_SECONDS)
        has_finished = copy.wait() == 0 and os.path.exists(run["stop_file"])
        require(has_finished, f"bbctl cp failed: {log.read_text(errors='replace')}")
        os.unlink(run["stop_file"])
        bbctl(host, run, "cp", f"{stem}.survivor", str(local / "copy"))
        require(file_digest(local / "copy") == digest.hexdigest(), "the copy has wrong data")
        row["detail"] = f"{(local / 'copy').stat().st_size // MIB} MiB verified"


def sync(host: Host, results: Results, run: Json, client: str, digest: Optional[str]) -> None:
    with results.check(13, "backing files"):
        if not digest:
            raise SkipError("the tree was not written")
        bbctl(host, run, "sync", "-r", f"bb:/{run['name']}/{client}")
        found = tree_digest(Path(run["backing"], client))
        require(found == digest, "the backing files differ from the original")


def clean(host: Host, results: Results, run: Json, node: Json) -> None:
    with results.check(13, "removal of the test files"):
        bbctl(host, run, "rm", "-r", "-f", f"bb:/{run['name']}")
        cluster_at(host, node).wait("an empty, healthy cluster", lambda now: not obstacle(now))
