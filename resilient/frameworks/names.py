"""The private names of the frameworks that we use. core/private_names.py explains the tables.

An adapter checks its table before the first step. A test fails if it uses a name that no table has.
"""

from resilient.adapter import Feature, Names, check_release

RELEASES = {
    "transformers": ((5, 4), (6, 0)),
    "accelerate": ((1, 6), (2, 0)),
    "lightning": ((2, 5), (2, 7)),
    "pytorch_lightning": ((2, 5), (2, 7)),
    "megatron.core": ((0, 21), (0, 22)),
    "deepspeed": ((0, 18), (0, 21)),
    "torchtitan": ((0, 4), (0, 5)),
}
"""The oldest release that is supported, and the first one that is not tested."""

DEEPSPEED: Names = {
    "deepspeed/runtime/config": "_configure_train_batch_size _param_dict",
    "deepspeed/runtime/engine": "_config _is_gradient_accumulation_boundary global_samples "
    "global_steps micro_steps skipped_steps",
    "deepspeed/runtime/fp16/loss_scaler": "cur_scale cur_iter last_overflow_iter cur_hysteresis",
    "deepspeed/runtime/lr_schedules": "_last_lr",
    "deepspeed/runtime/zero/stage3": "_partition_all_parameters fp16_partitioned_groups_flat "
    "fp32_partitioned_groups_flat persistent_parameters sub_group_to_group_id",
    "deepspeed/runtime/zero/stage_1_and_2": "allgather_bucket_size bit16_groups_flat "
    "nccl_start_alignment_factor parallel_partitioned_bit16_groups real_dp_process_group "
    "round_robin_bit16_groups single_partition_of_fp32_groups",
    "deepspeed/runtime/zero/partition_parameters": "ds_id ds_numel ds_shape ds_tensor",
    "deepspeed/utils/mixed_precision_linkage": "_hp_mapping",
}
FSDP1: Names = {
    "torch/distributed/fsdp/_flat_param": "_local_shard _param_extensions _param_infos _params "
    "_shapes _shard_param_infos _shared_param_infos _shared_params",
    "torch/distributed/fsdp/_runtime_utils": "_handle _inter_node_pg",
}
TORCHTITAN: Names = {
    "torchtitan/components/checkpointer/base": "_create_checkpoint_id _find_load_step _should_save",
    "torchtitan/components/optim/ema": "_maybe_wait_pending",
    "torchtitan/models/common/aux_loss": "_group_counts",
    "torchtitan/quantization/_fsdp_tensor": "_ShardedFSDPTensor _tensor",
}
ACCELERATE: Names = {"accelerate/state": "_reset_state _shared_state"}
MEGATRON_CORE: Names = {"megatron/core/optimizer/distrib_optimizer": "shard_float16_groups"}
MEGATRON_LM: Names = {
    "megatron.training.training:": "_TRAIN_START_TIME backfill_consumed_samples_from_iteration "
    "checkpoint_and_decide_exit get_moe_metrics_tracker maybe_finalize_async_save stimer",
    "megatron.training.checkpointing:": "get_checkpoint_tracker_filename maybe_msc",
    "megatron/training/state": "consumed_train_samples consumed_valid_samples "
    "num_floating_point_operations_so_far skipped_train_samples",
}
ARGUMENTS: Names = {"transformers/training_args": "_setup_devices"}
TRAINER: Names = {
    "transformers/trainer": "_globalstep_last_logged _maybe_log_save_evaluate _prepare_inputs "
    "_run_epoch _total_loss_scalar _tr_loss _initial_num_input_tokens_seen _load_rng_state",
}
ROLLOUTS: dict[str, Names] = {
    "GRPOTrainer": {"trl/trainer/grpo_trainer": "_buffered_inputs _step"},
    "RLOOTrainer": {"trl/trainer/rloo_trainer": "_buffered_inputs _step"},
}
ADAPTIVE_ENTROPY: Names = {"trl/trainer/grpo_trainer": "_last_world_entropy entropy_coef"}
VLLM_SERVER: Names = {
    # Releases without `_merge_lora` merge an adapter into the parameters, which changes their bits.
    "trl/generation/vllm_generation": "_merge_lora image_features is_vllm_available "
    "reset_prefix_cache sync_weights update_named_params vllm_client",
    "trl/generation/vllm_client": "base_url close_communicator communicator get_server_info "
    "group_port init_communicator session",
    "vllm/distributed/device_communicators/pynccl": "PyNcclCommunicator all_reduce broadcast "
    "destroy",
}
SUMS_OF_TRL = Feature(
    "the values that TRL logs may begin again after a recovery",
    {"trl/trainer/sft_trainer": "_metrics _total_train_tokens"},
)
EXPORT_OF_MODELS = Feature("`resilient export` cannot write a directory for this model", {})
EXPORT_OF_MEGATRON = Feature(
    "`resilient export` cannot join the shards of this model",
    {
        "megatron/core/optimizer/distrib_optimizer": "_get_model_param_range_map "
        "model_float16_groups model_fp32_groups shard_fp32_groups",
        "torch/nn/modules/module": "_extra_state",
    },
)
FILES_OF_LLAMA_FACTORY = Feature(
    "LLaMA-Factory may begin its log again after a recovery",
    {
        "llamafactory/hparams/parser": "CHECKPOINT_NAMES",
        "llamafactory/train/callbacks": "LogCallback on_init_end on_log thread_pool",
    },
)
FILES_OF_SWIFT = Feature(
    "ms-swift may make a further directory in each recovery",
    {
        "swift/arguments/sft_args": "add_version_to_work_dir",
        "swift/trainers/mixin": "_optimizer_ori last_model_checkpoint",
    },
)


def require_release(module: str) -> None:
    """Raise ConfigError if the imported release of a framework is too old; see `check_release`."""
    check_release(module, *RELEASES[module])


def packages_of(value: object) -> list[str]:
    """Return the package of each class from which an object inherits."""
    return [kind.__module__.partition(".")[0] for kind in type(value).__mro__]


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
        f"{root}/loops/training_epoch_loop": "_results _should_check_val_fx",
        f"{root}/strategies/ddp": "_setup_model _timeout",
        f"{root}/strategies/deepspeed": "_setup_model_and_optimizer",
    }
