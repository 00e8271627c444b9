#!/usr/bin/env python3
"""Trains a small network on a BenchFS mount, and continues from its last complete checkpoint if there is one.

    python3 train.py --generate ~/samples
    benchfs run --mount /tmp/$USER-fs --attach ~/samples:/data --drain ~/run:/out -- python3 train.py

For several ranks, start it with torchrun. Nothing here is specific to BenchFS except the variable that names the mount.
"""

import argparse
import hashlib
import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

FEATURES, WIDTH, KEEP = 16, 768, 2


class Samples(Dataset):
    """One file per sample."""

    def __init__(self, directory):
        self.paths = sorted(directory.glob("*.pt"))

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        return torch.load(self.paths[index])


def generate(directory):
    directory.mkdir(parents=True, exist_ok=True)
    weights = torch.randn(1, FEATURES)
    for i in range(256):
        x = torch.randn(FEATURES)
        torch.save((x, weights @ x), directory / f"{i:04}.pt")


def get_state(model, optimizer):
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))


def resume(out, model, optimizer):
    """Returns the number of epochs that are done. A checkpoint is complete once it has its .metadata."""
    last = max((marker.parent for marker in out.glob("epoch-*/.metadata")), default=None)
    if last is None:
        return 0
    state = get_state(model, optimizer)
    dcp.load(state, checkpoint_id=last)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    return int(last.name.removeprefix("epoch-"))


def report(text):
    if dist.get_rank() == 0:
        print(text, flush=True)


def train(root, epochs):
    nn, out = torch.nn, root / "out"
    model = DistributedDataParallel(
        nn.Sequential(nn.Linear(FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.5)
    samples = Samples(root / "data")
    sampler = DistributedSampler(samples)
    loader = DataLoader(samples, batch_size=16, sampler=sampler, num_workers=2, multiprocessing_context="fork")
    done = resume(out, model, optimizer)
    report(f"starting after epoch {done}")
    for epoch in range(done + 1, epochs + 1):
        sampler.set_epoch(epoch)  # a restarted job sees the same batches
        for x, y in loader:
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
        dcp.save(get_state(model, optimizer), checkpoint_id=out / f"epoch-{epoch:06}")
        for old in out.glob("epoch-*") if dist.get_rank() == 0 else ():
            if old.name <= f"epoch-{epoch - KEEP:06}":
                shutil.rmtree(old)
        report(f"epoch {epoch}: loss {loss.item():.6f}")
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    report(f"weights {hashlib.sha256(repr(weights).encode()).hexdigest()}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--generate", type=Path, metavar="DIR", help="write samples to DIR and exit")
    parser.add_argument("--epochs", type=int, default=4)
    args = parser.parse_args()
    torch.manual_seed(0)
    if args.generate:
        generate(args.generate)
    else:
        alone = {} if "RANK" in os.environ else {"store": dist.HashStore(), "rank": 0, "world_size": 1}
        dist.init_process_group("gloo", **alone)
        train(Path(os.environ["BENCHFS_MOUNT"]), args.epochs)
        dist.destroy_process_group()
