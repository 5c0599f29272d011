"""Trains a small GPT on mock data with `pretrain()` of Megatron-LM. It knows nothing of resilient.

It stands in for pretrain_gpt.py, which is not a part of the package megatron-core. Further
arguments go to Megatron-LM:

    resilient-run --standalone --nproc-per-node 2 --inject kill:rank=1,step=10 \\
        -m resilient.megatron examples/megatron/pretrain.py --tensor-model-parallel-size 2
"""

import os
import sys
from functools import partial
from importlib.util import find_spec

import torch
from megatron.core.datasets import utils as dataset_utils
from megatron.core.enums import ModelType
from megatron.training import argument_utils, get_run_config, pretrain
from megatron.training.arguments import parse_and_validate_args
from megatron.training.datasets.providers import build_gpt_datasets
from megatron.training.global_vars import set_run_config
from megatron.training.losses import build_loss_func

SMALL_MODEL = """
--num-layers 2 --hidden-size 256 --num-attention-heads 4 --seq-length 16
--max-position-embeddings 16 --micro-batch-size 2 --train-iters 20 --lr 0.001
--lr-decay-style cosine --lr-warmup-iters 2 --eval-interval 10 --eval-iters 1 --log-interval 1
--mock-data --tokenizer-type NullTokenizer --vocab-size 512 --split 90,5,5 --num-workers 0
"""
WITHOUT_EXTENSIONS = """
--transformer-impl local --no-masked-softmax-fusion --no-gradient-accumulation-fusion
--no-persist-layer-norm --no-rope-fusion
"""


def datasets(sizes, vp_stage=None):
    """Give the data to every rank, so that `forward` needs no broadcast."""
    return build_gpt_datasets(sizes, vp_stage, built_on_rank=lambda **_: True)


def forward(batches, model):
    batch = {name: tensor.cuda() for name, tensor in next(batches).items()}
    inputs = (batch[name] for name in ("tokens", "position_ids", "attention_mask"))
    losses = model(*inputs, labels=batch["labels"])
    return losses, partial(build_loss_func(get_run_config()), batch["loss_mask"])


def main():
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    # The package has these helpers in compiled form, and lacks the Makefile that this would run.
    dataset_utils.compile_helpers = lambda: None
    if find_spec("triton") is None:
        torch.compiler.set_stance("force_eager")
    sys.argv[1:1] = (SMALL_MODEL + WITHOUT_EXTENSIONS).split()
    args = parse_and_validate_args()
    config = argument_utils.pretrain_cfg_container_from_args(
        args,
        argument_utils.gpt_config_from_args(args),
        data_cfg=argument_utils.gpt_data_config_from_args(args),
    )
    set_run_config(config)
    datasets.is_distributed = True
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward)


if __name__ == "__main__":
    main()
