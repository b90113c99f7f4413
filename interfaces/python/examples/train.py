"""Trains a small model on samples in the buffer, and resumes from its latest checkpoint.

Run it with: torchrun --nproc-per-node 2 train.py bb://project/run1
"""

import io
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import burstbay
from burstbay.checkpoint import Reader, Writer

EPOCHS = 3


class Samples(Dataset):
    def __init__(self, fs: burstbay.FileSystem, directory: str) -> None:
        self.fs, self.paths = fs, fs.find(directory)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitems__(self, indices: list[int]) -> list[torch.Tensor]:
        # The files of a batch are read concurrently.
        contents = self.fs.cat([self.paths[index] for index in indices])
        return [torch.load(io.BytesIO(contents[self.paths[index]])) for index in indices]


def main(run: str) -> None:
    dist.init_process_group("gloo")
    fs = burstbay.FileSystem()
    if dist.get_rank() == 0:
        fs.prestage(f"{run}/samples").wait()
    dist.barrier()
    samples = Samples(fs, f"{run}/samples")
    loader = DataLoader(samples, batch_size=8, sampler=DistributedSampler(samples), num_workers=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(15, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

    # A checkpoint that was not completed has no name here.
    saved = sorted(fs.glob(f"{run}/epoch-*"))
    if saved:
        dcp.load(model.module.state_dict(), storage_reader=Reader(saved[-1]))
    for epoch in range(len(saved), EPOCHS):
        for batch in loader:
            loss = torch.nn.functional.mse_loss(model(batch[:, 1:]), batch[:, :1])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        writer = Writer(f"{run}/epoch-{epoch:04}", sync=True)
        dcp.save(model.module.state_dict(), storage_writer=writer)
        if dist.get_rank() == 0:
            print(f"epoch {epoch}: loss {loss.item():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
