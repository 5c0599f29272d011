"""The private names of the frameworks that we use; resilient/private_names.py explains the tables.

An adapter checks its table before the first step. A test fails if it uses a name that no table has.
"""

from __future__ import annotations

from resilient.private_names import Feature, Names

ACCELERATE: Names = {"accelerate/state": "_reset_state _shared_state"}
ARGUMENTS: Names = {"transformers/training_args": "_setup_devices"}
TRAINER: Names = {
    "transformers/trainer": "_globalstep_last_logged _maybe_log_save_evaluate _prepare_inputs "
    "_run_epoch _total_loss_scalar _tr_loss _initial_num_input_tokens_seen",
}
ROLLOUTS: dict[str, Names] = {
    "GRPOTrainer": {"trl/trainer/grpo_trainer": "_buffered_inputs _step"},
    "RLOOTrainer": {"trl/trainer/rloo_trainer": "_buffered_inputs _step"},
}
ADAPTIVE_ENTROPY: Names = {"trl/trainer/grpo_trainer": "_last_world_entropy entropy_coef"}
SUMS_OF_TRL = Feature(
    "the values that TRL logs may begin again after a recovery",
    {"trl/trainer/sft_trainer": "_metrics _total_train_tokens"},
)


def of_fabric(package: str) -> Names:
    """Return the names of "lightning.fabric" or of "lightning_fabric"."""
    root = package.replace(".", "/")
    return {
        f"{root}/fabric": "_setup_dataloader",
        f"{root}/strategies/ddp": "_timeout",
        f"{root}/utilities/data": "_auto_add_worker_init_fn",
        f"{root}/utilities/distributed": "_sampler",
        f"{root}/wrappers": "_FabricDataLoader _FabricModule _FabricOptimizer _dataloader",
        f"{root}/loggers/csv_logs": "_ExperimentWriter _check_log_dir_exists _experiment _fs "
        "_get_next_version _name _root_dir _version",
        f"{root}/loggers/tensorboard": "_experiment _fs _get_next_version _name _root_dir _version",
    }


def of_lightning(package: str) -> Names:
    """Return the names of the trainer of "lightning" or of "pytorch_lightning"."""
    is_joint = package == "lightning"
    root = "lightning/pytorch" if is_joint else package
    return {
        **of_fabric("lightning.fabric" if is_joint else "lightning_fabric"),
        f"{root}/callbacks/model_checkpoint": "_fs _last_checkpoint_saved _last_global_step_saved "
        "_remove_checkpoint _save_checkpoint",
        f"{root}/loggers/csv_logs": "_save_dir",
        f"{root}/loops/fit_loop": "_data_fetcher",
        f"{root}/loops/training_epoch_loop": "_results",
        f"{root}/strategies/ddp": "_timeout",
    }
