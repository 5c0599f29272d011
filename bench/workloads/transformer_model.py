"""The model of transformer.py and of tests/gpu/test_speed.py. It has the proportions of GPT-2."""

import torch
import torch.nn.functional as F
from torch import nn

HEAD_WIDTH = 64


class Transformer(nn.Module):
    def __init__(self, num_layers: int, width: int, num_words: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(num_words, width)
        # As in GPT-2. Larger scores give subnormal probabilities, which make a CPU slow at times.
        nn.init.normal_(self.embedding.weight, std=0.02)
        self.blocks, num_heads = nn.Sequential(), width // HEAD_WIDTH
        for _ in range(num_layers):
            block = nn.TransformerEncoderLayer(width, num_heads, 4 * width, batch_first=True)
            self.blocks.append(block)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        scores = self.blocks(self.embedding(words)) @ self.embedding.weight.T
        return F.cross_entropy(scores.flatten(0, 1), words.roll(-1, 1).flatten())
