"""A small Llama for torchtitan, which learns the bytes of Python's help texts.

This is an ordinary configuration, and knows nothing of resilient. It needs two GPUs:

    resilient-run --standalone --nproc-per-node 2 --inject kill:rank=1,step=10 \\
        -m resilient.torchtitan --module examples.titan_config --config small_llama
"""

from dataclasses import dataclass
from pydoc_data.topics import topics

from datasets import Dataset
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.hf_datasets import DatasetConfig, text_datasets
from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.models.llama3.config_registry import llama3_debugmodel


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


def paragraphs(path):
    texts = [part for name in sorted(topics) for part in topics[name].split("\n\n")]
    return Dataset.from_dict({"text": texts}).to_iterable_dataset()


text_datasets.DATASETS["help"] = DatasetConfig("", paragraphs, lambda sample: sample["text"])


def with_help_texts(config):
    """Replace the tokenizer and the data, which the package of torchtitan does not have."""
    config.tokenizer, config.hf_assets_path = Bytes.Config(), "."
    config.dataloader.dataset = config.validator.dataloader.dataset = "help"
    config.debug.seed = 0
    return config


def made_small(config):
    layers = config.model_spec.model.layers
    del layers[2:]
    for layer in layers:  # FlexAttention would need a compiler
        layer.attention.inner_attention = ScaledDotProductAttention.Config()
    config.training.local_batch_size, config.training.seq_len, config.training.steps = 2, 16, 20
    config.training.mixed_precision_param = "float32"  # so that attention needs no special kernel
    return with_help_texts(config)


def small_llama():
    return made_small(llama3_debugmodel())
