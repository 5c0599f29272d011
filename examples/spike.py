"""A small GPT meets a stretch of broken data, and a detector takes the spike back.

    resilient-run --standalone --checkpoint-dir runs/a --checkpoint-every 60 examples/spike.py

docs/operate/spikes.md explains the detector, and has the commands for the plot.
"""

import argparse
import json
import sysconfig
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import resilient

VOCABULARY, CONTEXT, WIDTH, BATCH_SIZE = 128, 32, 64, 16
BROKEN = range(200, 240)  # the batches of these steps have only zeros, as from a damaged file


def read_text() -> Tensor:
    """Return shuffled rows of CONTEXT + 1 characters from the sources of the standard library."""
    paths = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    chars = torch.frombuffer(bytearray().join(map(Path.read_bytes, paths)), dtype=torch.uint8)
    rows = chars.clamp(max=VOCABULARY - 1).unfold(0, CONTEXT + 1, CONTEXT + 1)
    return rows[torch.randperm(len(rows))]


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.position = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the mean loss of the prediction of each next character."""
        x = self.embed(rows[:, :-1]) + self.position.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, x.device)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return F.cross_entropy(self.head(x).flatten(0, 1), rows[:, 1:].flatten())


@resilient.train
def main(job: resilient.Job, args: argparse.Namespace) -> None:
    torch.manual_seed(0)
    net, text = GPT().to(job.device), read_text()
    held_out, text = text[:128].to(job.device).long(), text[128:]
    size = BATCH_SIZE * job.first_world_size
    text[BROKEN.start * size : BROKEN.stop * size] = 0
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    loader = job.loader(text, BATCH_SIZE)
    recent: list[float] = []
    job.protect(model=model, optimizer=optimizer, loader=loader, recent=recent)
    for _ in job.epochs(max_steps=args.steps):
        for rows in loader:
            if job.step % 5 == 0:
                with torch.no_grad():
                    job.log(held_out=net(held_out))
            loss = model(rows.to(job.device).long())
            if not job.is_skipped:
                if len(recent) == 20 and loss.item() > args.factor * max(recent):
                    job.roll_back(10, skip=range(job.step - 10, job.step + 50))
                recent[:] = [*recent[-19:], loss.item()]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    if job.rank == 0:
        num_params = sum(its.numel() for its in net.parameters())
        print(f"{num_params} parameters, held-out loss {net(held_out).item():.2f}")


def read_losses(logs: str) -> dict[int, float]:
    """Return the loss on held-out text by step. Of a repeated step, the last value counts."""
    files = sorted(Path(logs).glob("*/metrics/*.jsonl"), key=lambda file: file.stat().st_mtime)
    lines = (json.loads(line) for file in files for line in file.read_text().split("\n")[:-1])
    return {its["step"]: its["values"]["held_out"] for its in lines if "held_out" in its["values"]}


def plot(path: str, with_detector: str, without: str) -> None:
    """Draw the losses in the log directories of two runs."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4), layout="constrained")
    axes = figure.add_subplot(xlabel="step", ylabel="loss on held-out text", ylim=(2, 4))
    axes.axvspan(BROKEN.start, BROKEN.stop, color="0.9", label="broken batches")
    for logs, color, word in (without, "C3", "without"), (with_detector, "C0", "with"):
        steps, losses = zip(*sorted(read_losses(logs).items()), strict=True)
        axes.plot(steps, losses, color=color, label=f"{word} the detector")
    axes.legend(loc="upper right")
    figure.savefig(path, dpi=110)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--factor", type=float, default=1.5, help="inf turns the detector off")
    parser.add_argument("--plot", nargs=3, metavar=("FILE", "LOGS_WITH", "LOGS_WITHOUT"))
    arguments = parser.parse_args()
    if arguments.plot:
        plot(*arguments.plot)
    else:
        main(arguments)
