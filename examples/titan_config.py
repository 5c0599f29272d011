"""A small Llama for torchtitan, which learns the bytes of Python's help texts.

This is an ordinary configuration, and knows nothing of resilient. It needs two GPUs:

    resilient-run --standalone --nproc-per-node 2 --inject kill:rank=1,step=10 \\
        -m resilient.torchtitan --module examples.titan_config --config small_llama
"""

from dataclasses import dataclass, replace
from pydoc_data.topics import topics

from torch.nn.functional import scaled_dot_product_attention
from torchtitan.components.data import ConcatThenSplitPackingConfig
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.models.common.attention import InnerAttention
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


class Bytes(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        """This tokenizer has no options."""

    def __init__(self, config, tokenizer_path):
        super().__init__()

    def encode(self, text, **options):
        return [0, *text.encode(), 0]

    def decode(self, tokens):
        return bytes(tokens).decode(errors="replace")

    def get_vocab_size(self):
        return 256


class Paragraphs:
    def build(self):
        return [{"text": part} for name in sorted(topics) for part in topics[name].split("\n\n")]


class PlainAttention(InnerAttention):
    """Causal attention that needs neither a compiler nor a special kernel."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        """This attention has no options."""

    def __init__(self, config):
        super().__init__()

    def forward(self, q, k, v, *, scale=None, enable_gqa=False, **others):
        by_head = (tensor.transpose(0, 1) for tensor in (q, k, v))
        options = {"is_causal": True, "scale": scale, "enable_gqa": enable_gqa}
        return scaled_dot_product_attention(*by_head, **options).transpose(0, 1)


def with_help_texts(config, source=None):
    """Replace the tokenizer and the data, which the package of torchtitan does not have."""
    config.tokenizer, config.hf_assets_path = Bytes.Config(), "."
    texts = replace(DATASETS["c4_test"], source=source or Paragraphs())
    config.dataloader.dataset = ConcatThenSplitPackingConfig(dataset=texts)
    config.debug.seed = 0
    return config


def made_small(config):
    del config.model.layers[2:]
    for layer in config.model.layers:
        inner = layer.attention.inner_attention  # latent attention has a further level
        owner = inner if hasattr(inner, "inner_attention") else layer.attention
        owner.inner_attention = PlainAttention.Config()
    config.model.local_compile_regions = []
    config.training.num_tokens_per_microbatch_per_dp_rank, config.training.steps = 32, 20
    config.training.mixed_precision_param = "float32"
    return with_help_texts(config)


def small_llama():
    return made_small(llama3_debugmodel(seq_len=16))
