"""The private names of torch that we use; resilient/core/private_names.py explains the tables.

A test fails if this package uses a name that no table has. This module itself imports nothing of
torch, so it works with any release.
"""

import pkgutil
from contextlib import suppress
from typing import Any

from resilient.core.private_names import Feature, Names, require, unsupported

WORLD_TABLES = (
    *("pg_map", "pg_names", "pg_group_ranks", "pg_backend_config", "pg_to_tag", "tags_to_pg"),
    *("pg_coalesce_state", "comms", "pg_flight_recorder_hooks"),
)
"""The tables in which torch keeps its process groups. The end of a generation clears them.
The last two exist only before torch 2.16, and since torch 2.15."""

NEEDED: Names = {
    # data_loader.py and iterators.py
    "torch.utils.data._utils:pin_memory": "pin_memory",
    "torch.utils.data._utils:signal_handling": "_SIGCHLD_handler_set _remove_worker_pids",
    "torch.utils.data._utils:worker": "WorkerInfo _generate_state _worker_info",
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter": "_reset _try_get_data",
    "torch/utils/data/dataloader": "_base_seed _data_queue _get_iterator _index_queues _iterator "
    "_BaseDataLoaderIter _dataset _num_yielded _shared_seed "
    "_pin_memory_thread _pin_memory_thread_done_event _shutdown _worker_pids_set "
    "_persistent_workers _pin_memory_loop _worker_result_queue _workers _workers_status",
    "multiprocessing.connection:Connection": "_recv",
    "multiprocessing/queues": "_reader",
    # late_sigterm.py, and children.py of the process
    "os:": "_exit",
    "multiprocessing/process": "_popen",
    "multiprocessing/forkserver": "_forkserver _preload_modules",
    # ddp.py
    "torch.nn.parallel:DistributedDataParallel": "_check_reducer_finalized _ddp_init_helper "
    "_get_ddp_logging_data _match_all_reduce_for_bwd_pass _set_ddp_runtime_logging_sample_rate "
    "_set_static_graph _sync_buffers",
    "torch.distributed:": "_register_comm_hook",
    "torch/nn/parallel/distributed": "_has_rebuilt_buckets _use_python_reducer "
    "_comm_hooks _static_graph_delay_allreduce_enqueued forward_sync_buffers",
    "torch/distributed/algorithms/join": "_join_config",
    "torch.distributed:Reducer": "_push_all_rebuilt_params _rebuild_buckets _remove_autograd_hooks",
    "torch.distributed.utils:": "_sync_params_and_buffers",
    # elastic.py
    "torch/distributed/elastic/rendezvous/utils": "_parse_rendezvous_config",
    "torch/distributed/run": "_get_logs_specs_class",
    # process_groups.py and gloo.py
    "torch.distributed.distributed_c10d:": "_new_process_group_helper "
    "_unregister_all_process_groups _update_default_pg",
    "torch.distributed.distributed_c10d:_world": " ".join(("group_count", *WORLD_TABLES[:-2])),
    "torch.distributed:DeviceMesh": "_flatten _unflatten",
    "torch.distributed:ProcessGroup": "_device_types _get_backend _get_sequence_number_for_group",
    "torch.distributed:ProcessGroupGloo": "options",
    "torch.distributed:ProcessGroupGloo._Options": "_timeout",
    "torch.distributed:Work": "_get_op_type",
    "torch._C._distributed_c10d:_ProcessGroupWrapper": "wrapped_pg",
    # step_hooks.py
    "torch/_dynamo/decorators": "_dynamo_marked_constant graph_break",
    "torch/_dynamo/symbolic_convert": "current_tx error_on_graph_break one_graph",
    # tensors.py
    "torch:": "_assert_async _disable_dynamo",
    "torch:autograd": "_engine_run_backward _profiler_enabled",
    "torch:Tensor": "_backward_hooks _base _lazy_clone _make_wrapper_subclass "
    "_indices _post_accumulate_grad_hooks _values _version",
    "torch:UntypedStorage": "_cdata",
    "torch:_C": "DisableTorchFunction _current_autograd_node "
    "_current_graph_task_id _dispatch_key_for_device _get_deterministic_fill_uninitialized_memory "
    "_is_cow_tensor _set_deterministic_algorithms _set_deterministic_fill_uninitialized_memory "
    "_storage_Use_Count _DisableFuncTorch _DisableTorchDispatch _get_tracing_state "
    "_set_tracing_state",
    "torch:_C._autograd": "_get_sequence_nr",
    "torch:_C._functorch": "is_functorch_wrapped_tensor",
    "torch.autograd:Variable._execution_engine": "queue_callback",
    "torch.utils._python_dispatch:": "is_traceable_wrapper_subclass",
    "torch.utils._pytree:": "tree_leaves tree_map",
    "torch/_dynamo/eval_frame": "_orig_mod",
    "torch/amp/grad_scaler": "_device _growth_tracker _init_growth_tracker _init_scale "
    "_lazy_init_scale_growth_tracker _scale",
    "torch/distributed/algorithms/_checkpoint/checkpoint_wrapper": "_checkpoint_wrapped_module",
    "torch/distributed/fsdp/_common_utils": "_fsdp_flattened",
    "torch/distributed/fsdp/_flat_param": "_is_flat_param",
    "torch/distributed/fsdp/fully_sharded_data_parallel": "_fsdp_wrapped_module _handle",
    "torch/distributed/fsdp/_fully_shard/_fsdp_state": "_fsdp_param_groups",
    "torch/distributed/fsdp/_fully_shard/_fully_shard": "_get_fsdp_state",
    "torch/distributed/tensor/_api": "_local_tensor _spec",
    "torch/distributed/tensor/_random": "_rng_tracker",
    "torch/distributed/tensor/placement_types": "_StridedShard",
    "torch/nn/modules/module": "_buffers _modules _non_persistent_buffers_set _parameters "
    "_backward_pre_hooks _forward_hooks _forward_pre_hooks _global_forward_hooks "
    "_global_forward_pre_hooks",
    "torch/nn/modules/rnn": "_flat_weight_refs _flat_weights",
    "torch/nn/utils/prune": "_tensor_name",
    "torch/jit/_script": "_c _concrete_type",
    "torch/optim/optimizer": "_optimizer_load_state_dict_post_hooks "
    "_optimizer_load_state_dict_pre_hooks _optimizer_state_dict_post_hooks "
    "_optimizer_state_dict_pre_hooks _optimizer_step_post_hooks _optimizer_step_pre_hooks "
    "_warned_capturable_if_run_uncaptured _zero_grad_profile_name hooked",
    # waits.py
    "torch:_C._dynamo.eval_frame": "_FrameAction _FrameExecStrategy set_code_exec_strategy",
    "torch:ops._c10d_functional.wait_tensor.default": "_op_dk",
}

NEEDED_BY_NCCL: Names = {
    "torch.distributed:ProcessGroupNCCL": "_get_sequence_number_for_group abort",
    "torch._C._distributed_c10d:_SymmetricMemory": "empty_strided_p2p get_mempool_allocator "
    "rendezvous",
}
"""The names that only a build for GPUs has."""

NEEDED_BY_OLD_NCCL: Names = {
    "torch.distributed:ProcessGroupNCCL": "_comm_ptr _group_end _is_initialized"
}
"""The names of the old back end of NCCL, which torch has only before 2.16."""

NEEDED_BY_TORCHRUN: Names = {
    "torch/distributed/elastic/rendezvous/dynamic_rendezvous": "_NodeDesc _RendezvousState "
    "_bootstrap_store_info _get_store _shared_tcp_store_server _state_holder _store _this_node "
    "_wrap_store",
}
"""The names of torchrun_handler.py, which only `torchrun --rdzv-backend etcd3` uses."""

FLIGHT_RECORDER = Feature(
    "the flight recorder cannot show in which collective a rank waits",
    {"torch:_C._distributed_c10d": "_WorkerServer"},
)
KEPT_BACK_ENDS = Feature(
    "an unmodified script may hang in gloo at its end, as with torchrun",
    {"torch.distributed:ProcessGroup": "_register_backend"},
)
NUMA_BINDING = Feature(
    "--numa-binding has no effect",
    {"torch/numa/binding": "_maybe_apply_numa_binding_to_current_process"},
)
RECOMPILE_LIMITS = Feature(
    "recoveries may use up the recompilations that torch.compile allows",
    {
        "torch/_dynamo/cache_size": "frame_compile_id",
        "torch/_dynamo/convert_frame": "exceeds_recompile_limit",
    },
)
LIST_PLANS = Feature(
    "the first optimizer step of a sharded model takes longer after a recovery",
    {
        "torch/distributed/tensor/_sharding_prop": "ShardingPropagator "
        "propagate_op_sharding_non_cached needs_redistribute output_spec args_schema"
    },
)
QUIET_SCHEDULERS = Feature(
    "a scheduler may warn about the order of the steps after a recovery",
    {"torch/optim/lr_scheduler": "_opt_called"},
)
STATE_DICT_HOOKS = Feature(
    "an export does not say that it lacks what a state-dict hook adds",
    {"torch/nn/modules/module": "_save_to_state_dict _state_dict_hooks"},
)
WAITS_IN_BACKWARD = Feature(
    "the stack of an unmodified script does not show that it waits for gradients",
    {"torch.autograd.graph:": "_engine_run_backward"},
)


def check_torch() -> None:
    """Check torch before any other module of this package is imported.

    The features that belong to an option are checked only if the job uses them.

    Raises:
        ConfigError: a job could not recover safely with this release.
    """
    require(NEEDED)
    world = pkgutil.resolve_name("torch.distributed.distributed_c10d:_world")
    known = (*WORLD_TABLES, "pg_config_info")  # torch computes the last one from the others
    for name in dir(world):
        is_new = not name.startswith("__") and name.lstrip("_") not in known
        if is_new and _is_table(world, name):
            raise unsupported(f"has the unknown table {name} of process groups", "torch")
    for feature in (
        FLIGHT_RECORDER,
        KEPT_BACK_ENDS,
        QUIET_SCHEDULERS,
        RECOMPILE_LIMITS,
        STATE_DICT_HOOKS,
        WAITS_IN_BACKWARD,
    ):
        feature.is_usable()


def _is_table(world: Any, name: str) -> bool:
    with suppress(Exception):  # a property that computes something may need a process group
        return hasattr(getattr(world, name), "clear")
    return False
