"""Tests with PyTorch, for `./x test --long`. The last one kills a server."""

import io
import os
import pathlib
import signal
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import state_dict_saver
from torch.utils.data import DataLoader

from burstbay.checkpoint import Reader, Writer

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")
EXAMPLE = pathlib.Path(__file__).parent.parent / "examples/train.py"
# The options of async_save, by name. PyTorch 2.6 has no choice, and always uses a thread.
ASYNC_KINDS = (
    {"thread": {}}
    if torch.__version__ < "2.7"
    else {
        kind.value: {"async_checkpointer_type": kind}
        for kind in state_dict_saver.AsyncCheckpointerType
    }
)


def model(seed, layers=2, width=64):
    torch.manual_seed(seed)
    return {f"layer{number}": torch.randn(width, width) for number in range(layers)}


def assert_holds(path, expected):
    found = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
    dcp.load(found, storage_reader=Reader(path))
    assert all(torch.equal(found[name], tensor) for name, tensor in expected.items())


class FailingWriter(Writer):
    def write_data(self, plan, planner):
        super().write_data(plan, planner)
        raise RuntimeError("the rank has failed")


def test_plain_url(here):
    dcp.save(model(1), checkpoint_id=f"bb:/{here}/c")
    found = model(2)
    dcp.load(found, checkpoint_id=f"bb:/{here}/c")
    assert torch.equal(found["layer1"], model(1)["layer1"])


@pytest.mark.parametrize("in_tree", [False, True])
def test_checkpoint_is_visible_only_when_complete(fs, here, backing, in_tree):
    if in_tree:
        subprocess.run(["bbctl", "tree", "write-back", here], check=True)
    path = f"{here}/c"
    with pytest.raises(dcp.CheckpointException):
        dcp.save(model(1), storage_writer=FailingWriter(path))
    assert fs.ls(here) == []
    dcp.save(model(2), storage_writer=Writer(path))
    fs.pipe(f"{path}/notes", b"kept")
    with pytest.raises(dcp.CheckpointException):
        dcp.save(model(3), storage_writer=FailingWriter(path))
    with pytest.raises(dcp.CheckpointException, match="the checkpoint exists"):
        dcp.save(model(3), storage_writer=Writer(path, overwrite=False))
    assert_holds(path, model(2))
    writer = Writer(path, sync=True)
    dcp.async_save(model(4), storage_writer=writer).result()
    assert_holds(path, model(4))
    writer.syncing.wait()
    assert len(fs.find(here)) == 3 and fs.cat(f"{path}/notes") == b"kept"
    assert not list(backing.glob(".*.bb-partial"))
    found = model(5)
    dcp.load(found, checkpoint_id=backing / "c")
    assert torch.equal(found["layer0"], model(4)["layer0"])


def test_save_fails_if_another_takes_its_files(here):
    class Overtaken(Writer):
        def finish(self, metadata, results):
            dcp.save(model(2), storage_writer=Writer(f"{here}/c"))
            super().finish(metadata, results)

    with pytest.raises(dcp.CheckpointException):
        dcp.save(model(1), storage_writer=Overtaken(f"{here}/c"))
    assert_holds(f"{here}/c", model(2))


def test_failed_load_keeps_the_checkpoint(here):
    class FailingPlanner(dcp.DefaultLoadPlanner):
        def resolve_tensor(self, read_item):
            raise MemoryError

    dcp.save(model(1), storage_writer=Writer(f"{here}/c"))
    with pytest.raises(dcp.CheckpointException, match="MemoryError"):
        dcp.load(model(2), storage_reader=Reader(f"{here}/c"), planner=FailingPlanner())
    assert_holds(f"{here}/c", model(1))


class Samples:
    def __init__(self, fs, path):
        self.fs, self.path, self.file = fs, path, fs.open(path)

    def __len__(self):
        return 16

    def __getitem__(self, index):
        self.file.seek(index)
        return self.file.read(1)[0] + self.fs.cat_file(self.path, index, index + 1)[0]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_data_loader(fs, here, method):
    fs.pipe(f"{here}/f", bytes(range(16)))
    loader = DataLoader(Samples(fs, f"{here}/f"), 4, num_workers=2, multiprocessing_context=method)
    assert torch.cat(list(loader)).tolist() == list(range(0, 32, 2))


def test_example_of_the_manual(fs, here):
    torch.manual_seed(1)
    for number in range(64):
        inputs, data = torch.randn(15), io.BytesIO()
        torch.save(torch.cat([inputs.sum(0, keepdim=True), inputs]), data)
        fs.pipe(f"{here}/samples/{number}.pt", data.getvalue())

    def train():
        launcher = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
        launcher += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
        output = subprocess.check_output([*launcher, EXAMPLE, f"bb:/{here}"], text=True)
        return [line for line in output.splitlines() if line.startswith("epoch 2")], output

    first, _ = train()
    fs.rm(f"{here}/epoch-0002", recursive=True)
    again, output = train()
    assert again == first != [] and "epoch 1" not in output


class KillingWriter(Writer):
    """Kills a server after this rank has written a part of its data."""

    def write_data(self, plan, planner):
        resolve, items = planner.resolve_data, []

        def resolve_data(item):
            items.append(item)
            if len(items) == 4:
                os.kill(int(os.environ["BB_TEST_SERVERS"].split()[-1]), signal.SIGKILL)
            return resolve(item)

        planner.resolve_data = resolve_data
        return super().write_data(plan, planner)


def save_as_rank(rank, store, here):
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=2)
    for kind, options in ASYNC_KINDS.items():
        writer = Writer(f"{here}/{kind}")
        dcp.async_save(model(6), storage_writer=writer, **options).result()
    writer = (KillingWriter if rank == 1 else Writer)(f"{here}/killed")
    dcp.save(model(7, 16, 1024), storage_writer=writer)
    dist.destroy_process_group()


def test_two_ranks_save_while_a_server_is_killed(fs, here, tmp_path, servers):
    torch.multiprocessing.spawn(save_as_rank, (tmp_path / "store", here), nprocs=2)
    status = pathlib.Path(f"/proc/{servers[-1]}/status")
    assert not status.exists() or "zombie" in status.read_text()
    assert len(fs.glob(f"{here}/killed/*.distcp")) == 2
    assert_holds(f"{here}/killed", model(7, 16, 1024))
    for kind in ASYNC_KINDS:
        assert_holds(f"{here}/{kind}", model(6))


def test_backing_file_system_keeps_a_complete_checkpoint(fs, here, backing):
    path = f"bb://{here}/c"
    saved = []

    class Watched(Writer):
        def _make_durable(self, directory):
            super()._make_durable(directory)
            found = model(0)
            dcp.load(found, checkpoint_id=backing / "c")
            saved.extend(n for n in (1, 2) if torch.equal(found["layer0"], model(n)["layer0"]))

    dcp.save(model(1), storage_writer=Writer(path))
    fs.sync(path).wait()
    dcp.save(model(2), storage_writer=Watched(path))
    assert saved == [1, 1, 2, 2]
