"""Describes the directory that `save_pretrained` would write for a model of transformers or PEFT.

The job stores the configuration and the keys in its checkpoints, and `resilient export` adds the
tensors. Nothing here reads a weight, so it works with any sharding, and needs no collective.
"""

import copy
import json
import sys
from collections.abc import Collection
from typing import Any

import torch
from torch import nn
from transformers.modeling_utils import PreTrainedModel

from resilient.adapter import Adapter, ModelFiles, submodules
from resilient.frameworks.names import EXPORT_OF_MODELS


class PretrainedSupport(Adapter):
    """Finds the outermost models in a protected module, such as that of a `LightningModule`."""

    def find_models(self, module: nn.Module, keys: Collection[str]) -> dict[str, ModelFiles]:
        kinds = PreTrainedModel, getattr(sys.modules.get("peft"), "PeftModel", ())
        found, outer = {}, list[str]()
        for path, model in submodules(module).items():
            prefix = f"{path}.".removeprefix(".")
            if isinstance(model, kinds) and not prefix.startswith(tuple(outer)):
                outer.append(prefix)
                own = {key.removeprefix(prefix): key for key in keys if key.startswith(prefix)}
                with EXPORT_OF_MODELS.attempt():
                    if files := _files_of(model, own):
                        found[path] = files
        return found


def _files_of(model: Any, keys: dict[str, str]) -> ModelFiles | None:
    """Return the files of a model, or None if its library computes what it saves.

    Args:
        keys: for each key of the model, that of the protected module.
    """
    if getattr(model, "peft_config", None):
        return _files_of_lora(model, keys)
    if getattr(model, "hf_quantizer", None) is not None:
        return None
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__.removeprefix("FSDP")]  # FSDP2 makes a subclass
    config.dtype = next(
        (p.dtype for p in model.parameters() if p.is_floating_point()), config.dtype
    )
    texts = {"config.json": config.to_json_string()}
    if model.can_generate():
        texts["generation_config.json"] = model.generation_config.to_json_string()
    return ModelFiles("model.safetensors", keys, texts)


def _files_of_lora(model: Any, keys: dict[str, str]) -> ModelFiles | None:
    from peft import PeftModel, get_peft_model_state_dict

    is_wrapper = isinstance(model, PeftModel)  # else `add_adapter` has changed the model itself
    name, *others = model.active_adapters if is_wrapper else model.active_adapters()
    base, config = model.get_base_model() if is_wrapper else model, model.peft_config[name]
    if others or config.peft_type != "LORA":
        return None
    # PEFT selects and renames the tensors, so empty ones show what becomes of each key.
    stand_ins = {key: torch.empty(0, device="meta") for key in keys}
    sources = {id(tensor): keys[key] for key, tensor in stand_ins.items()}
    embeddings = _has_own_embeddings(base, config)
    saved = get_peft_model_state_dict(model, stand_ins, name, save_embedding_layers=embeddings)
    prefix = "" if is_wrapper else "base_model.model."
    settings = config.to_dict() | {"inference_mode": True}
    settings["base_model_name_or_path"] = _base_of(base, config)
    if config.task_type is None:  # `AutoPeftModel` then needs the class
        kind = next(kind for kind in type(base).__mro__ if not kind.__name__.startswith("FSDP"))
        settings["auto_mapping"] = {
            "base_model_class": kind.__name__,
            "parent_library": kind.__module__,
        }
    return ModelFiles(
        "adapter_model.safetensors",
        {prefix + key: sources[id(tensor)] for key, tensor in saved.items()},
        {"adapter_config.json": json.dumps(settings, indent=2, sort_keys=True, default=sorted)},
    )


def _base_of(base: Any, config: Any) -> str | None:
    path: str | None = config.base_model_name_or_path or getattr(base, "name_or_path", None)
    return path


def _has_own_embeddings(base: Any, config: Any) -> bool:
    """Return whether the script may have resized the embeddings of the base model, which the
    adapter must then bring along. PEFT would ask the hub, whose answer may take long."""
    if not (path := _base_of(base, config)):  # it was built from a configuration
        return True
    try:
        saved = type(base.config).from_pretrained(path, local_files_only=True)
        return len({one.get_text_config().vocab_size for one in (saved, base.config)}) > 1
    except OSError:  # it came from another cache
        return True
    except AttributeError:  # it has no vocabulary
        return False
