"""Three trainers of a framework train one after another. The script knows nothing of resilient.

The second one continues with the model of the first, and the third one begins again.
"""

import argparse
import hashlib
import os
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("framework", choices=["transformers", "lightning"])
parser.add_argument("--skips", action="store_true", help="leave out a first training that is saved")
options = parser.parse_args()
options.out.mkdir(exist_ok=True)
torch.manual_seed(0)
rows = [{"inputs": its, "labels": its.roll(1)} for its in torch.randn(64, 16)]


def note(name, text):
    with open(options.out / f"{name}-{os.environ['RANK']}.txt", "a") as file:
        file.write(f"{text}\n")


def layers():
    return nn.Sequential(nn.Linear(16, 32), nn.Dropout(0.2), nn.Linear(32, 16))


def with_transformers(number, net):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, inputs, labels):
            return {"loss": F.mse_loss(self.net(inputs), labels)}

    class Steps(TrainerCallback):
        def on_optimizer_step(self, args, state, control, **_):
            note("steps", f"{number} {state.global_step}")

    arguments = TrainingArguments(
        options.out / f"saved-{number}",
        max_steps=8,
        learning_rate=0.01,
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
    )
    global trainer  # as in a script without functions
    trainer = Trainer(Model(), arguments, None, rows, rows[:16], callbacks=[Steps()])
    output = trainer.train()
    return output.global_step, output.training_loss, trainer.evaluate()["eval_loss"]


def with_lightning(number, net):
    import lightning as L

    class Model(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, index):
            note("steps", f"{number} {self.global_step}")
            return F.mse_loss(self.net(batch["inputs"]), batch["labels"])

        def validation_step(self, batch, index):
            self.log("loss", F.mse_loss(self.net(batch["inputs"]), batch["labels"]), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    place = options.out / f"saved-{number}"
    trainer = L.Trainer(default_root_dir=place, max_epochs=2, strategy="ddp", devices=2, **quiet)
    loaders = (torch.utils.data.DataLoader(its, batch_size=8) for its in (rows, rows[:16]))
    trainer.fit(Model(), *loaders)
    return trainer.global_step, trainer.callback_metrics["loss"].item()


results, net = [], layers()
for number in (1, 2, 3):
    note("pids", f"{number} {os.getpid()}")
    net = layers() if number == 3 else net
    saved = options.out / f"first-{os.environ['RANK']}.pt"
    if options.skips and number == 1:
        if not saved.exists():
            globals()[f"with_{options.framework}"](number, net)
            torch.save(net.state_dict(), saved)
        net.load_state_dict(torch.load(saved))
        continue
    result = globals()[f"with_{options.framework}"](number, net)
    weights = torch.cat([its.detach().cpu().flatten() for its in net.parameters()])
    results.append((result, hashlib.sha256(weights.numpy()).hexdigest()))
note("results", results)
