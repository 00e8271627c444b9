#!/usr/bin/env python3
"""Fits a linear model to samples on a BenchFS mount, and continues from its checkpoint if there is one.

    python3 train.py --generate ~/samples
    mkdir ~/checkpoints
    benchfs run --mount /tmp/$USER-fs --stage-in ~/samples:/samples \\
        --stage-in ~/checkpoints:/checkpoints --stage-out ~/checkpoints:/checkpoints \\
        -- python3 train.py --epochs 4

Nothing here is specific to BenchFS except the variable that names the mount point.
"""

import argparse
import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset

FEATURES = 16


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


def save_checkpoint(state, path):
    """Replaces the checkpoint atomically, so that a job killed meanwhile stages out the previous one."""
    path.parent.mkdir(exist_ok=True)
    temporary = path.with_suffix(".tmp")
    with open(temporary, "wb") as f:
        torch.save(state, f)
        f.flush()
        os.fsync(f.fileno())
    temporary.replace(path)


def train(root, epochs):
    model = torch.nn.Linear(FEATURES, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    checkpoint, first = root / "checkpoints" / "latest.pt", 1
    if checkpoint.exists():
        state = torch.load(checkpoint)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first = state["epoch"] + 1
    order = torch.Generator()
    loader = DataLoader(Samples(root / "samples"), batch_size=16, shuffle=True, generator=order,
                        num_workers=2, multiprocessing_context="fork")
    for epoch in range(first, epochs + 1):
        order.manual_seed(epoch)  # a restarted job sees the same batches
        total = 0.0
        for x, y in loader:
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            total += loss.item()
        save_checkpoint({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}, checkpoint)
        print(f"epoch {epoch}: loss {total / len(loader):.6f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--generate", type=Path, metavar="DIR", help="write samples to DIR and exit")
    parser.add_argument("--epochs", type=int, default=4)
    args = parser.parse_args()
    torch.manual_seed(0)
    if args.generate:
        generate(args.generate)
    else:
        train(Path(os.environ["BENCHFS_MOUNT"]), args.epochs)
