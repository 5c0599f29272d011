"""Fine-tunes a pretrained model with TRL's `SFTTrainer` and LoRA. See docs/frameworks/trl.md."""

from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import ModelConfig, SFTConfig, SFTTrainer, TrlParser

import resilient  # new

sums = [f"{a} plus {b} is {a + b}." for a in range(12) for b in range(12)]


@resilient.train  # new
def main(job: resilient.Job, args: SFTConfig, model: ModelConfig) -> None:
    set_seed(args.seed)
    trainer = SFTTrainer(
        model=model.model_name_or_path,
        args=args,
        train_dataset=Dataset.from_dict({"text": sums}),
        peft_config=LoraConfig(r=8, lora_dropout=0.05, task_type="CAUSAL_LM"),
    )
    job.adapt(trainer)  # new
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main(*TrlParser((SFTConfig, ModelConfig)).parse_args_and_config())
