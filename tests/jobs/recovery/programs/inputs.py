"""Writes a tiny language model with random weights, its tokenizer, and data for each program."""

import json
import random
import sys
from pathlib import Path

import torch
from tokenizers import ByteLevelBPETokenizer
from transformers import PreTrainedTokenizerFast, Qwen2Config, Qwen2ForCausalLM

SPECIAL = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]


def write_rows(path: Path, rows: list[dict]) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def main(out: Path) -> None:
    draw = random.Random(0)
    words = ["".join(draw.choices("abcdef", k=draw.randint(3, 12))) for _ in range(64)]
    pairs = [(f"Reverse {word}:", f" {word[::-1]}") for word in words]
    tasks = [{"instruction": a, "input": "", "output": b} for a, b in pairs]
    write_rows(out / "alpaca/words.jsonl", tasks)
    (out / "alpaca/dataset_info.json").write_text('{"words": {"file_name": "words.jsonl"}}')
    write_rows(out / "sft/train.jsonl", [{"text": a + b} for a, b in pairs])
    choices = [{"prompt": a, "chosen": b, "rejected": b[::-1]} for a, b in pairs]
    write_rows(out / "dpo/train.jsonl", choices)

    learner = ByteLevelBPETokenizer()
    learner.train_from_iterator(map("".join, pairs), 300, special_tokens=SPECIAL)
    learner.save(str(out / "tokenizer.json"))
    tokens = {"pad_token": SPECIAL[0], "eos_token": SPECIAL[2]}
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(out / "tokenizer.json"), **tokens)
    tokenizer.save_pretrained(out / "model")
    torch.manual_seed(0)
    config = Qwen2Config(
        vocab_size=320, hidden_size=32, intermediate_size=64, num_hidden_layers=2,
        num_attention_heads=2, num_key_value_heads=2, eos_token_id=2, attention_dropout=0.1,
    )  # fmt: skip
    Qwen2ForCausalLM(config).save_pretrained(out / "model")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
