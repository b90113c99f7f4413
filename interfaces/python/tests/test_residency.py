import asyncio
import errno
import gzip
import json
import os
import subprocess
import time

import pytest

import burstbay
from burstbay._output import Output

DATA = os.urandom(300_000)


def test_data_moves_between_the_states(fs, here, backing):
    fs.pipe({f"{here}/a": DATA, f"{here}/d/b": DATA})
    size = 2 * len(DATA)
    assert fs.residency(here).wait() == burstbay.Residency(files=2, size=size, dirty=size)
    fs.pin(f"{here}/*").wait()
    assert fs.residency(here).wait().pinned_files == 2
    fs.unpin([f"{here}/a", f"{here}/d"]).wait()
    assert fs.sync(here).wait() == burstbay.Summary(files=2, bytes=size)
    assert (backing / "d/b").read_bytes() == DATA
    fs.purge(here).wait()
    assert fs.residency(here).wait() == burstbay.Residency(files=2, size=size)

    async def prestage():
        await asyncio.gather(fs.prestage(f"{here}/a"), fs.prestage(f"{here}/d", keep=False))
        return await fs.residency(here)

    state = asyncio.run(prestage())
    assert state.clean + state.deletable == size
    with fs.open(f"{here}/a", "r+b") as file:
        file.write(b"changed")
    fs.purge(f"{here}/a", dirty=True).wait()
    assert fs.cat(f"{here}/a") == DATA


def test_failures_name_their_files(fs, here, backing):
    fs.pipe({f"{here}/conflict": b"buffer", f"{here}/good": b"good"})
    (backing / "conflict").write_bytes(b"changed elsewhere")
    with pytest.raises(OSError) as raised:
        fs.sync([here, f"{here}/missing"]).wait()
    text = " ".join([str(raised.value), *raised.value.__notes__])
    assert f"{here}/conflict" in text and f"{here}/missing" in text
    assert (backing / "good").read_bytes() == b"good"
    fs.sync(here, force="buffer").wait()
    assert (backing / "conflict").read_bytes().startswith(b"buffer")


def test_sync_publishes_a_write_back_tree(fs, here, backing):
    subprocess.run(["bbctl", "tree", "write-back", here], check=True)
    fs.pipe(f"{here}/d/a", DATA)
    fs.mkdir(f"{here}/empty")
    assert fs.residency(here).wait().unpublished_names >= 3
    fs.sync(here).wait()
    assert (backing / "d/a").read_bytes() == DATA and (backing / "empty").is_dir()
    assert fs.residency(here).wait().unpublished_names == 0


def test_handle_times_out_and_cancels(fs, here, frozen):
    fs.pipe(f"{here}/a", DATA)
    with frozen():
        handle = fs.sync(here)
        with pytest.raises(TimeoutError):
            handle.wait(0.05)
        assert not handle.done()
        handle.cancel()
    with pytest.raises(OSError) as raised:
        handle.wait()
    assert raised.value.errno == errno.ECANCELED
    assert fs.residency(here).wait().dirty == len(DATA)


def test_sync_continues_after_the_program_exits(fs, here, backing, program):
    fs.pipe({f"{here}/{number}": DATA[:1000] for number in range(100)})
    ended = program(f"fs.sync({here!r}); fs.pin('{here}/missing')")
    assert "a background operation failed" in ended.stderr and "missing" in ended.stderr
    deadline = time.monotonic() + 60
    while any(file.read_bytes() != DATA[:1000] for file in backing.iterdir()):
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_transfer(fs, here, tmp_path):
    fs.pipe(f"{here}/d/-a b", DATA)

    async def copy():
        return await fs.transfer(f"bb:/{here}/d", tmp_path / "d", in_situ="gzip", suffix=".gz")

    assert asyncio.run(copy()).files == 1
    assert gzip.decompress((tmp_path / "d/-a b.gz").read_bytes()) == DATA
    held = fs.transfer(f"bb:{here}/d", tmp_path / "e", hold=True)
    assert not held.done() and held.status()["state"] == "held"
    held.cancel()
    with pytest.raises(OSError, match="cancelled"):
        held.wait()
    with pytest.raises(OSError, match="exit"):
        fs.transfer(f"bb:{here}/d", tmp_path / "f", in_situ="false").wait()
    with pytest.raises(FileNotFoundError):
        fs.transfer(f"bb:{here}/missing", tmp_path / "g")
    with pytest.raises(OSError, match="--colour") as raised:
        fs.transfer(f"bb:{here}/d", tmp_path / "g", colour="red")
    assert raised.value.errno == errno.EINVAL


def output_of(*lines, stderr=b""):
    return Output("".join(json.dumps(line) + "\n" for line in lines).encode(), stderr)


@pytest.mark.parametrize(
    ("keys", "number"),
    [
        ({"kind": "usage"}, errno.EINVAL),
        ({"kind": "failure"}, errno.EIO),
        ({"kind": "of a later release"}, errno.EIO),
        ({"kind": "connection", "errno": "ETIMEDOUT"}, errno.ETIMEDOUT),
        # An older bbctl prints no kind.
        ({}, errno.EINVAL),
        ({"errno": "ENOENT"}, errno.ENOENT),
    ],
)
def test_error_of_bbctl_gets_an_errno(keys, number):
    error = {"message": "why", "errno": None, "path": None, **keys}
    with pytest.raises(OSError, match="why") as raised:
        output_of({"error": error}).result("transfer")
    assert raised.value.errno == number


def test_result_of_bbctl_is_told_from_progress_and_errors():
    first = {"kind": "failure", "message": "first", "errno": "EIO", "path": None}
    later = {**first, "message": "later"}
    output = output_of({"done": False}, {"transfers": [1], "error": first}, {"error": later})
    assert output.result("transfers") == [1]
    assert output.exception().strerror == "first"
    with pytest.raises(OSError, match="without a result: killed"):
        output_of({"done": False}, stderr=b"killed\n").result("transfers")
