#!/usr/bin/env python3
"""Trains a small network on a BenchFS mount, and continues from its last complete checkpoint if there is one.

    python3 train.py --generate ~/samples
    benchfs run --mount /tmp/$USER-fs --attach ~/samples:/data --drain ~/run:/out -- python3 train.py

To train on several nodes, start the second line once on each, for example with "srun --ntasks-per-node=1" in front.
Alternatively, put srun, torchrun or "mpirun -x BENCHFS_MOUNT" in front of python3. Nothing here is specific to BenchFS
except the names of three variables.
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

# Where launchers put a process's rank and the number of ranks. Those that may run inside others come first.
RANK_VARIABLES = [
    ("RANK", "WORLD_SIZE"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    ("BENCHFS_NODE_RANK", "BENCHFS_NODE_COUNT"),
]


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


def join_ranks(root):
    """Unless the launcher gives an address, the ranks meet through a file. A new mount has no stale one."""
    env = os.environ
    rank, size = next(((int(env[r]), int(env[s])) for r, s in RANK_VARIABLES if r in env and s in env), (0, 1))
    method = "env://" if "MASTER_ADDR" in env and "MASTER_PORT" in env else f"file://{root}/ranks"
    dist.init_process_group("gloo", init_method=method, rank=rank, world_size=size)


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
    # The first backward pass sums gradients in another order than later ones. Discarding it makes a resume exact.
    model(torch.zeros(FEATURES)).backward()
    optimizer.zero_grad()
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
        mount = Path(os.environ["BENCHFS_MOUNT"])
        join_ranks(mount)
        train(mount, args.epochs)
        dist.destroy_process_group()
