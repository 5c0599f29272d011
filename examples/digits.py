"""Learns scikit-learn's handwritten digits with an ordinary DistributedDataParallel script.

    resilient-run --standalone --nproc-per-node 4 examples/digits.py
    python examples/digits.py                      # one rank, without a launcher

The lines that differ from a script for torchrun are marked with "resilient". The data set comes
with scikit-learn (1,797 images of 8 x 8 pixels). A fifth of it is not trained on and measures the
accuracy. The last line is a fingerprint of the final parameters. Two runs with the same arguments
print the same fingerprint, even if processes are killed on the way.
"""

import argparse
import hashlib

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import TensorDataset

import resilient  # resilient

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("--epochs", type=int, default=60)
parser.add_argument("--evaluate-every", type=int, default=20, metavar="EPOCHS")
args = parser.parse_args()

images, labels = load_digits(return_X_y=True)
pixels = torch.tensor(images, dtype=torch.float32) / 16.0
classes = torch.tensor(labels)
is_test = torch.arange(len(classes)) % 5 == 0
train_set = TensorDataset(pixels[~is_test], classes[~is_test])


def accuracy(model: nn.Module, device: torch.device) -> float:
    model.eval()
    with torch.no_grad():
        is_right = model(pixels[is_test].to(device)).argmax(1).cpu() == classes[is_test]
    model.train()
    return is_right.float().mean().item()


@resilient.train  # resilient
def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Dropout(0.1), nn.Linear(256, 10))
    model = DDP(net.to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=20, gamma=0.5)
    loader = job.loader(train_set, batch_size=16, shuffle=True)  # resilient
    stats = resilient.State(total=0.0)  # resilient, as is the next line
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, stats=stats)

    for epoch in job.epochs(args.epochs):  # resilient
        stats.total = 0.0
        for inputs, targets in loader:
            loss = F.cross_entropy(model(inputs.to(job.device)), targets.to(job.device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.total += loss.item()
        scheduler.step()
        if job.rank == 0 and (epoch + 1) % args.evaluate_every == 0:
            mean, share = stats.total / len(loader), accuracy(net, job.device)
            print(f"epoch {epoch:3d}  loss {mean:.4f}  accuracy {share:.4f}", flush=True)

    if job.rank == 0:
        fingerprint = hashlib.sha256()
        for name, parameter in sorted(net.named_parameters()):
            fingerprint.update(name.encode() + parameter.detach().cpu().numpy().tobytes())
        print(f"accuracy {accuracy(net, job.device):.4f}")
        print(f"sha256 {fingerprint.hexdigest()}", flush=True)


if __name__ == "__main__":
    main()
