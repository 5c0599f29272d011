"""Mistakes that are put into the data plane on purpose. The gate must notice each of them.

A mutant replaces one piece of text in one file of the product. It names its *killer*, the cheapest
test that fails because of this mistake. test_mutants.py checks both. The gate, `make test-all`,
runs each killer.

A killer must fail each time, so it forces the order of events and never depends on a race. It must
also fail at an assertion in its own file, which may run on one of its ranks. Any mistake can cause
a crash or a timeout, so these do not show that the test looks at the right thing.

tests/simulation/mutants.py has the mutants of the control plane.
"""

from typing import NamedTuple


class Mutant(NamedTuple):
    """One mistake, and the test that notices it.

    Attributes:
        path: the file of the product, relative to the repository.
        old, new: the right text, which occurs exactly once in this file, and the wrong one.
        killer: the id of a test, as pytest takes it.
    """

    path: str
    old: str
    new: str
    killer: str

    def applied_to(self, source: str) -> str:
        """Return the source of the file with the mistake."""
        count = source.count(self.old)
        assert count == 1, f"{self.path} has {self.old!r} {count} times: update the mutant"
        return source.replace(self.old, self.new)


BESIDE = "tests/components/data/test_beside.py::"
BODY = "tests/components/loop/test_body.py::"
CHECKPOINTS = "tests/components/state/copies/test_memory_checkpoint.py::"
DATA = "tests/components/data/test_loader.py::"
DISK = "tests/ext/storage/components/test_checkpoint_writer.py::"
ENCODING = "tests/components/state/test_encoding.py::"
EXACT = "tests/ext/exact/components/test_averaging.py::"
EXCHANGE = "tests/components/gradients/test_allreduce.py::"
GENERATORS = "tests/components/state/test_rng.py::"
MIGRATION = "tests/unit/test_migration.py::"
OPTIMIZERS = "tests/components/state/objects/test_optimizers.py::"
PROTECT = "tests/components/state/test_protect.py::"
RANK_STATE = "tests/components/state/test_rank_state.py::"
SAMPLERS = "tests/components/data/test_sampling.py::"
SHARDED = "tests/components/state/test_protect_sharded.py::"
STEPS = "tests/components/loop/test_steps.py::"
STREAMS = "tests/components/data/test_stream.py::"
VOTED = "tests/components/loop/test_checkpoints.py::"

MUTANTS = {
    # ------------------------------------------------------------ the state
    "the optimizer does not wait for the copy": Mutant(
        "resilient/core/state/training/live.py",
        old="self._context.wait_for_copies()\n        if self.keeps_copy:",
        new="if self.keeps_copy:",
        killer=PROTECT + "test_the_optimizer_waits_for_the_copy_of_the_last_step",
    ),
    "a step does not mark the state as changed": Mutant(
        "resilient/core/state/training/live.py",
        old="checkpoint.is_dirty = True\n\n    def _may_learn",
        new="pass\n\n    def _may_learn",
        killer=PROTECT + "test_fused_steps_do_not_move_versions_but_are_seen[SGD-fused]",
    ),
    "a survivor offers its step without its checksum": Mutant(
        "resilient/core/state/checkpoint_state.py",
        old="self.is_dirty = self.is_dirty or bool(self.written())",
        new="pass",
        killer=PROTECT + "test_what_is_held_when",
    ),
    "a copy is not read back": Mutant(
        "resilient/core/state/copies/copier.py",
        old="(torn := read_back.torn())",
        new="(torn := set())",
        killer=CHECKPOINTS + "test_a_torn_copy_of_a_device_is_no_checkpoint[True]",
    ),
    "a restored attribute of an optimizer is taken for one of the set-up": Mutant(
        "resilient/core/state/objects/optimizer_attributes.py",
        old="if is_same and (anchor, key) not in self._restored:",
        new="if is_same:",
        killer=OPTIMIZERS + "test_a_helper_that_outlives_the_call_stays_in_the_state",
    ),
    "the checkpoints of abandoned steps stay": Mutant(
        "resilient/core/state/protect.py",
        old="self.memory_checkpoints.memory.erase_if(lambda label: label.version > point.version)",
        new="pass",
        killer=PROTECT + "test_the_memory_checkpoints_of_abandoned_steps_are_erased",
    ),
    "the gradients of an interrupted step stay": Mutant(
        "resilient/core/state/protect.py",
        old="params[name].grad = None",
        new="pass",
        killer=PROTECT + "test_interrupted_and_entered_again[dirty-True-SGD]",
    ),
    "a restored optimizer uses the memory of the checkpoint": Mutant(
        "resilient/core/state/moving/restore.py",
        old="if offer and not offer.is_live else",
        new="if False else",
        killer=PROTECT + "test_a_restored_optimizer_does_not_follow_the_slot_of_its_checkpoint",
    ),
    "tensor-parallel ranks keep different generators on a new mesh": Mutant(
        "resilient/core/state/moving/restore.py",
        old="state.restore(snapshot, data, generators_of, ",
        new="state.restore(snapshot, data, None, ",
        killer=SHARDED + "test_ranks_that_become_tensor_parallel_draw_the_same_numbers",
    ),
    "the next node keeps no records for the memory checkpoints": Mutant(
        "resilient/core/protocol/record_transfer.py",
        old="self._store(write.label, write.rank, write.data)",
        new="pass",
        killer="tests/unit/protocol/test_record_transfer.py::"
        "test_a_record_has_left_when_the_call_returns",
    ),
    "the records of a checkpoint go before the checkpoint": Mutant(
        "resilient/core/protocol/node_memory/budget.py",
        old="if version in newest or version in of_checkpoints",
        new="if version in newest",
        killer="tests/components/state/copies/test_held_image.py::"
        "test_a_checkpoint_keeps_the_records_of_its_ranks_and_the_other_ones_go",
    ),
    "a rank keeps an old record, although another rank has a newer one": Mutant(
        "resilient/core/state/moving/restore.py",
        old="not (has_own and report.version >= record.version)",
        new="not has_own",
        killer="tests/components/state/test_transfer.py::test_the_newest_record_reaches_its_rank",
    ),
    # ------------------------------------------------------------ memory checkpoints
    "a checkpoint is whole when the fastest rank has sent it": Mutant(
        "resilient/core/state/copies/schedule.py",
        old='Readiness._fields.index("cost_us")',
        new='Readiness._fields.index("transfer")',
        killer=CHECKPOINTS + "test_the_training_waits_only_once_for_a_node_that_does_not_answer",
    ),
    "a checkpoint that has failed replaces the whole one": Mutant(
        "resilient/core/state/copies/schedule.py",
        old="if of_all.copy == DONE:",
        new="if True:",
        killer=CHECKPOINTS + "test_a_step_stays_if_one_rank_has_no_copy_of_the_next_one",
    ),
    "a shard overwrites its last whole checkpoint": Mutant(
        "resilient/core/state/copies/slot_writer.py",
        old="free -= self._kept_slots(task)",
        new="pass",
        killer=CHECKPOINTS + "test_a_shard_never_overwrites_the_only_whole_step",
    ),
    "an older checkpoint is taken for the one that has failed": Mutant(
        "resilient/core/state/copies/memory_checkpoint.py",
        old="for image in images if image.turn == turn",
        new="for image in images",
        killer=CHECKPOINTS + "test_a_step_stays_if_one_rank_has_no_copy_of_the_next_one",
    ),
    "a slot keeps its label while it is overwritten": Mutant(
        "resilient/core/state/copies/slot_writer.py",
        old="        memory.erase(slot)\n",
        new="",
        killer=CHECKPOINTS + "test_an_unconfirmed_copy_is_no_checkpoint_and_spares_the_newest",
    ),
    # ------------------------------------------------------------ the small state
    "the spare value of random.gauss is lost": Mutant(
        "resilient/core/state/small_state/rng.py",
        old=".tobytes(), gauss])",
        new=".tobytes(), None])",
        killer=GENERATORS + "test_read_and_write",
    ),
    "the spare normal value of numpy is drawn twice": Mutant(
        "resilient/core/state/small_state/rng.py",
        old='None if state["has_gauss"] else words',
        new="words",
        killer=GENERATORS + "test_every_draw_is_seen[standard_normal]",
    ),
    "all new ranks draw the same numbers": Mutant(
        "resilient/core/state/small_state/rng.py",
        old='f"{rank}:{step}"',
        new='f"{step}"',
        killer=GENERATORS + "test_seeding_is_a_function_of_rank_and_step",
    ),
    "a restored deque has no limit": Mutant(
        "resilient/core/state/encoding.py",
        old="[_DEQUE, value.maxlen, *items]",
        new="[_DEQUE, None, *items]",
        killer=ENCODING + "test_containers_of_collections",
    ),
    "a transposed array is stored by columns": Mutant(
        "resilient/core/state/encoding.py",
        old="list(value.shape), value.tobytes()]",
        new='list(value.shape), value.tobytes("A")]',
        killer=ENCODING + "test_a_transposed_array_keeps_its_values",
    ),
    "a field that an abandoned step has added stays": Mutant(
        "resilient/core/state/small_state/fields.py",
        old=" and current.keys() <= own.keys()",
        new="",
        killer=RANK_STATE + "test_an_object_that_outlives_the_call_forgets_the_interrupted_step",
    ),
    "a record from after a section meets the state from before it": Mutant(
        "resilient/core/state/moving/restore.py",
        old="if outline_of(data).num_sections <= num_sections",
        new="if True",
        killer=PROTECT + "test_a_section_counts_only_after_its_vote[True]",
    ),
    # ------------------------------------------------------------ other meshes and sizes
    "two successors of a rank draw the same numbers": Mutant(
        "resilient/core/state/moving/restore.py",
        old="data if is_first else without_generators(data)",
        new="data",
        killer=SHARDED
        + "test_two_ranks_that_continue_with_the_state_of_one_draw_different_numbers",
    ),
    "a box in the second span of a shard lands in the first": Mutant(
        "resilient/core/state/boxes.py",
        old="before += last - first",
        new="pass",
        killer="tests/components/state/copies/test_part_files.py::"
        "test_a_tensor_may_have_several_boxes_on_a_rank",
    ),
    "the end of a flat partition keeps its uninitialized memory": Mutant(
        "resilient/core/state/moving/flat.py",
        old="tensor[end:].zero_()",
        new="pass",
        killer="tests/components/state/test_flat.py::"
        "test_the_padding_before_between_and_after_the_ranges_is_cleared",
    ),
    "the kept gradients on a new mesh are those of another stage": Mutant(
        "resilient/core/state/moving/assembly.py",
        old="_with_gradients(new.metadata, reports, old)",
        new="new.metadata",
        killer=OPTIMIZERS + "test_views_from_the_set_up_follow_a_pipeline_to_another_mesh",
    ),
    "an empty optimizer state replaces the one of another rank": Mutant(
        "resilient/core/state/moving/spreading.py",
        old="dict(sorted(found, key=lambda pair: len(pair[1])))",
        new="dict(found)",
        killer="tests/jobs/recovery/sharding/test_rank_shards.py::test_fewer_ranks_twice[owner]",
    ),
    # ------------------------------------------------------------ optimizers and schedulers
    "a learning rate that is a tensor is not restored": Mutant(
        "resilient/core/state/objects/optimizers.py",
        old="old.fill_(value)",
        new="pass",
        killer=OPTIMIZERS + "test_a_rate_that_is_a_tensor_continues_with_its_newest_value",
    ),
    "a hyperparameter that changes in place is read only once": Mutant(
        "resilient/core/state/objects/optimizers.py",
        old="values if immutable else None",
        new="values",
        killer=OPTIMIZERS + "test_a_rate_that_is_a_tensor_continues_with_its_newest_value",
    ),
    "the optimizer keeps the state that an abandoned step has created": Mutant(
        "resilient/core/state/objects/optimizers.py",
        old="(state := self.state).clear()",
        new="state = self.state",
        killer=OPTIMIZERS + "test_state_from_the_set_up_that_the_training_deletes_stays_deleted",
    ),
    "a restored scheduler no longer shares a list with the script": Mutant(
        "resilient/core/state/objects/schedulers.py",
        old="else fill(made, value)",
        new="else value",
        killer=PROTECT + "test_a_scheduler_is_restored_into_the_objects_that_it_still_had",
    ),
    # ------------------------------------------------------------ checkpoints on disk
    "the files of a checkpoint get no fsync": Mutant(
        "resilient/core/places/disk.py",
        old="os.fsync(file.fileno())",
        new="pass",
        killer=DISK + "test_all_files_are_durable_before_a_checkpoint_has_its_name",
    ),
    "the directories of a checkpoint get no fsync": Mutant(
        "resilient/core/places/disk.py",
        old="os.fsync(fd)",
        new="pass",
        killer=DISK + "test_all_files_are_durable_before_a_checkpoint_has_its_name",
    ),
    "the directory of the metadata gets no fsync": Mutant(
        "resilient/core/state/disk/checkpoint_folder.py",
        old="(self.place / METADATA).sync()",
        new="pass",
        killer=DISK + "test_the_directories_of_all_shards_are_durable",
    ),
    "a later start removes what an earlier one was told to keep": Mutant(
        "resilient/core/state/disk/checkpoint_retention.py",
        old="max(own, keep)",
        new="keep",
        killer="tests/ext/storage/components/test_checkpoint_retention.py::"
        "test_a_checkpoint_stays_under_the_rule_by_which_it_was_written[disk]",
    ),
    "a load of the best weights is not noticed": Mutant(
        "resilient/core/loop/final_weights.py",
        old="self._keep(is_sure=True)",
        new="pass",
        killer="tests/jobs/recovery/stopping/test_starts.py::"
        "test_a_checkpoint_has_the_sections_that_all_ranks_have_completed",
    ),
    "a job loads tensors without their checksum": Mutant(
        "resilient/core/state/disk/checkpoint_reader.py",
        old="checksum.measures[1] if only is None else None",
        new="None",
        killer=DISK
        + "test_damage_is_found_and_the_older_one_used[shard-00000.safetensors-_flip-damaged]",
    ),
    "the checkpoint with the fewest sections counts": Mutant(
        "resilient/core/state/disk/checkpoint_catalog.py",
        old="key=_num_sections, reverse=True",
        new="key=_num_sections",
        killer=DISK + "test_a_checkpoint_with_a_further_section_replaces_the_one_of_the_same_step",
    ),
    "a damaged checkpoint supersedes a good one": Mutant(
        "resilient/core/state/disk/checkpoint_retention.py",
        old="count - sum(place_of(directory).each(is_complete, newer[:count]))",
        new="0",
        killer=DISK + "test_a_damaged_checkpoint_between_two_good_ones_supersedes_none",
    ),
    "a job that another start has replaced still publishes": Mutant(
        "resilient/core/state/disk/checkpoint_writer.py",
        old="fence.check(request.directory, request.start_id)\n        folder.publish",
        new="folder.publish",
        killer="tests/ext/storage/components/test_claims.py::"
        "test_a_job_that_is_frozen_while_it_writes_publishes_nothing",
    ),
    "the checkpoint that a user has gone back to is removed later": Mutant(
        "resilient/core/state/disk/starts.py",
        old="checkpoint_retention.keep_for_ever(chosen)",
        new="pass",
        killer="tests/ext/storage/components/test_checkpoint_retention.py::"
        "test_the_checkpoint_to_which_a_start_goes_back_is_never_removed",
    ),
    "a short answer of a bucket is taken for damage": Mutant(
        "resilient/core/places/bucket.py",
        old="!= end - start:",
        new="> end - start:",
        killer="tests/ext/storage/components/test_place.py::"
        "test_a_short_answer_is_not_taken_for_damage",
    ),
    "the ranks of format 5 draw their own orders": Mutant(
        "resilient/migration.py",
        old="[*start, False], True]",
        new="[*start, False], False]",
        killer=MIGRATION + "test_the_ranks_of_format_5_go_on_drawing_their_order_together",
    ),
    "an old record of an interrupted rank stays incomplete": Mutant(
        "resilient/migration.py",
        old="if not value[4]:",
        new="if False:",
        killer=MIGRATION
        + "test_a_rank_that_had_not_ended_its_step_takes_the_values_that_were_equal",
    ),
    "an export does not compare the replicas": Mutant(
        "launcher/resilient_run/commands/export.py",
        old="self._check_unique(list(self._false_replicas_in(fitting, tensors)))",
        new="pass",
        killer="tests/components/commands/test_export.py::"
        "test_different_parameters_with_one_place_are_refused[one name]",
    ),
    # ------------------------------------------------------------ checkpoints and votes
    "a copy is published without the vote": Mutant(
        "resilient/core/loop/checkpoints.py",
        old="        own = self._says() |",
        new="        self._protected.confirm()\n        own = self._says() |",
        killer=VOTED + "test_a_copy_does_not_count_if_its_vote_fails",
    ),
    "an open checkpoint is confirmed at job.commit()": Mutant(
        "resilient/core/loop/checkpoints.py",
        old="if not is_open or (is_lost and stops):",
        new="if True:",
        killer=BODY
        + "test_a_checkpoint_stays_open_until_the_optimizer_if_code_follows[commit_early]",
    ),
    "the state is not read again after a section": Mutant(
        "resilient/core/loop/steps.py",
        old="self.checkpoints.take(is_open=self.checkpoints.is_open or None)",
        new="pass",
        killer=VOTED + "test_a_section_takes_the_checkpoint_of_its_step_again",
    ),
    "an unconfirmed state is offered": Mutant(
        "resilient/core/state/training/sources.py",
        old=" or not state.is_confirmed",
        new="",
        killer=PROTECT + "test_a_state_is_neither_offered_nor_copied_before_its_vote",
    ),
    "the replicas are not compared before a copy": Mutant(
        "resilient/core/loop/checkpoints.py",
        old=" or protected.replicas.digests_differ()",
        new="",
        killer=VOTED + "test_replicas_that_begin_to_differ_become_shards_before_their_copy",
    ),
    "a rank pauses without a checkpoint": Mutant(
        "resilient/core/loop/checkpoints.py",
        old="        # The flags of the devices are read",
        new="        if _Says.PAUSE in self._says():\n"
        "            self._context.client.abort(self._place.generation)\n"
        "        # The flags of the devices are read",
        killer=VOTED + "test_a_single_rank_pauses_at_a_checkpoint",
    ),
    "the end of a loop around job.commit() is not noticed": Mutant(
        "resilient/core/loop/call.py",
        old="steps.body.call_at_end(site, self._end_loop)",
        new="pass",
        killer=BODY + "test_the_last_checkpoint_lacks_what_the_code_after_the_loop_writes",
    ),
    "a confirmed state is copied without its checksum": Mutant(
        "resilient/core/state/training/memory.py",
        old="self._is_restoring or checkpoint.verify()",
        new="True",
        killer=PROTECT + "test_a_confirmed_state_is_copied_later_only_if_it_is_unchanged[True]",
    ),
    "a step gets its checkpoint before its section": Mutant(
        "resilient/core/loop/steps.py",
        old="        self._end_if_made()\n        if is_in_loop:",
        new="        self.end_step()\n        if is_in_loop:",
        killer=BODY + "test_the_step_of_a_section_counts_from_the_request_for_the_next_batch",
    ),
    "the step before a skipped one is only counted": Mutant(
        "resilient/ext/nan/skipping.py",
        old="return step in self._skipped\n",
        new="return False\n",
        killer="tests/ext/nan/jobs/test_skips.py::"
        "test_a_skipped_step_between_two_checkpoints_takes_back_only_its_own_statistics",
    ),
    "ranks at different places pass a vote": Mutant(
        "resilient/core/loop/votes.py",
        old="if is_spoiled or largest != -minus_smallest:",
        new="if is_spoiled:",
        killer=STEPS + "test_each_host_hears_of_the_flag_and_the_place_of_one_rank[2]",
    ),
    "a vote loses the flags of the ranks": Mutant(
        "resilient/core/loop/votes.py",
        old="return sum(bits)",
        new="return 0",
        killer=STEPS + "test_each_host_hears_of_the_flag_and_the_place_of_one_rank[2]",
    ),
    # ------------------------------------------------------------ steps and epochs
    "a rank without its record gets new random numbers": Mutant(
        "resilient/core/state/small_state/rank_state.py",
        old="{*names, GENERATORS}",
        new="names",
        killer=RANK_STATE
        + "test_all_ranks_go_back_for_a_loss_that_the_script_has_not_accepted[handled2]",
    ),
    "the ranks do not vote before the optimizer": Mutant(
        "resilient/core/loop/steps.py",
        old=" or self.checkpoints.step == step\n        if is_due or not self._is_on_cpu:",
        new="\n        if False:",
        killer=STEPS + "test_no_shard_is_stepped_unless_all_ranks_come_to_the_optimizer",
    ),
    "the code before the batches changes the modules twice": Mutant(
        "resilient/core/loop/epochs.py",
        old="self._replay.rewind_modules(is_early=is_early)",
        new="pass",
        killer=STEPS + "test_the_code_before_the_batches_changes_the_model_only_once",
    ),
    "a task that is done runs again after a fault": Mutant(
        "resilient/core/loop/tasks.py",
        old="self._done = dict(state)",
        new="self._done = {}",
        killer=BODY + "test_a_task_that_is_done_does_not_run_again_after_a_fault",
    ),
    "a section within a step changes the generators": Mutant(
        "resilient/core/loop/sections.py",
        old="section.rewind_random()",
        new="pass",
        killer=BODY + "test_a_section_before_the_optimizer_leaves_the_generators_as_they_are",
    ),
    "the repeated code before the batches saves the newer model": Mutant(
        "resilient/core/loop/epochs.py",
        old="self._skip_saves()\n\n        def note_use",
        new="pass\n\n        def note_use",
        killer=BODY + "test_the_repeated_code_before_the_batches_replaces_no_file",
    ),
    "a finished training ignores further epochs": Mutant(
        "resilient/core/loop/epochs.py",
        old='(state["has_returned"] and is_same_job)',
        new='state["has_returned"]',
        killer="tests/jobs/recovery/stopping/test_early_stopping.py::"
        "test_another_limit_opens_the_loop_again",
    ),
    # ------------------------------------------------------------ the repeated setup
    "a repeated setup replaces a file with os.rename": Mutant(
        "resilient/core/setup/repeated_saves.py",
        old='patch(os, "rename", around(rename), until=until)',
        new="pass",
        killer="tests/components/setup/test_repeated_saves.py::"
        "test_no_way_to_move_a_saved_file_replaces_an_older_one[rename]",
    ),
    "a new node sets up with another seed": Mutant(
        "resilient/core/setup/first_call.py",
        old="self.seed = int(store.get(_SEED_KEY))",
        new="pass",
        killer="tests/components/setup/test_first_call.py::"
        "test_a_new_node_takes_the_seed_of_a_rank_that_has_the_state",
    ),
    # ------------------------------------------------------------ the data
    "a short round has the wrong weight": Mutant(
        "resilient/core/data/indexed.py",
        old="part.num_samples * unit / ends[-1]",
        new="part.num_samples",
        killer=SAMPLERS + "test_each_sample_has_the_weight_that_it_has_under_torchrun[{}-2]",
    ),
    "a stream continues without comparing its checksum": Mutant(
        "resilient/core/data/streams/stream.py",
        old="if expected in (None, sums.checksum):",
        new="if True:",
        killer=STREAMS
        + "test_a_source_that_changes_after_its_first_batch_is_an_error_after_a_fault",
    ),
    "a repeated draw changes the global generators": Mutant(
        "resilient/core/data/sampling.py",
        old="generators.write(now.generators)",
        new="pass",
        killer=SAMPLERS + "test_a_repeated_draw_leaves_the_global_generators_as_they_are",
    ),
    "a repeated draw changes the generator of the sampler": Mutant(
        "resilient/core/data/sampling.py",
        old="self.write(now.attributes)",
        new="pass",
        killer=SAMPLERS + "test_a_repeated_draw_leaves_the_generator_of_the_sampler_as_it_is",
    ),
    "each epoch draws the same augmentations": Mutant(
        "resilient/core/data/indexed.py",
        old="batch_seed(self.division.seed, self.epoch, step)",
        new="batch_seed(self.division.seed, 0, step)",
        killer=DATA + "test_each_epoch_draws_other_numbers_for_the_same_samples",
    ),
    "a restored cycle begins with its first batch": Mutant(
        "resilient/core/data/beside/passes.py",
        old="self._lacks_earlier = first or 0,",
        new="self._lacks_earlier = 0,",
        killer=BESIDE + "test_each_step_has_the_batches_of_plain_torch[cycled-True]",
    ),
    "a shard is padded with the last sample": Mutant(
        "resilient/core/data/sampling.py",
        old="whole[place % length]",
        new="whole[min(place, length - 1)]",
        killer=SAMPLERS
        + "test_the_ranks_take_turns_with_the_indices_or_batches_of_any_other_sampler",
    ),
    "drop_last drops a full last batch": Mutant(
        "resilient/core/data/order/draws.py",
        old="(1 if drop_last else size)",
        new="(0 if drop_last else size)",
        killer=SAMPLERS + "test_a_draw_has_the_items_of_its_sampler_with_their_types[items1]",
    ),
    "a repeated step gets the batch that the script has changed": Mutant(
        "resilient/core/data/streams/shards.py",
        old=" and self._kept[index].is_unchanged()",
        new="",
        killer=STREAMS
        + "test_a_batch_that_the_loop_has_changed_is_given_again_as_it_was[write-dict]",
    ),
    "a stream changes the generators of the training": Mutant(
        "resilient/core/data/streams/stream.py",
        old="self._generators.write(state)",
        new="pass",
        killer=STREAMS + "test_what_is_drawn_depends_on_the_batch_and_the_training_is_left_alone",
    ),
    "the generators in the data set of a worker begin again": Mutant(
        "resilient/core/data/order/worker_generators.py",
        old="watch.fill_generators(given.of_data)",
        new="pass",
        killer="tests/components/data/test_kept.py::"
        "test_a_recovery_reads_one_epoch_of_persistent_workers_that_draw[<lambda>-Augmented]",
    ),
    "a sampler may have other indices after a fault": Mutant(
        "resilient/core/data/samples.py",
        old="[_of_column(column, hasher) for column in columns]",
        new="[]",
        killer="tests/components/data/test_samples.py::"
        "test_another_order_or_split_is_refused_after_a_fault[a sampler]",
    ),
    # ------------------------------------------------------------ the gradients
    "the gradients of a mesh are summed": Mutant(
        "resilient/core/gradients/allreduce.py",
        old="torch._foreach_div_(alike, self._group.size())",
        new="pass",
        killer=EXCHANGE + "test_weighted_by_samples_whatever_the_world[3-None]",
    ),
    "the gradients of padding are multiplied by 0": Mutant(
        "resilient/core/gradients/weights.py",
        old="local * self._factor if self._factor else torch.zeros_like(local)",
        new="local * self._factor",
        killer=EXCHANGE
        + "test_padding_whose_loss_is_not_finite_does_not_reach_the_gradients[3-usual]",
    ),
    "the weight of a short batch outlives its step": Mutant(
        "resilient/core/gradients/weights.py",
        old="self._factor, self._has_missed = 1.0, False",
        new="self._has_missed = False",
        killer=EXCHANGE
        + "test_a_backward_pass_after_the_commit_does_not_get_the_weight_of_the_last_batch",
    ),
    "a repeated microbatch counts in full each time": Mutant(
        "resilient/core/gradients/batches.py",
        old="(end - begin) / len(counted)",
        new="end - begin",
        killer="tests/unit/gradients/test_batches.py::"
        "test_ranks_with_as_many_microbatches_each_weigh_every_sample_once[100]",
    ),
    "a gradient penalty gets the weight of its batch twice": Mutant(
        "resilient/core/gradients/weights.py",
        old="if not accumulates:",
        new="if False:",
        killer="tests/components/gradients/test_weights.py::"
        "test_a_gradient_penalty_gets_the_weight_of_its_batch_once",
    ),
    # ------------------------------------------------------------ other extensions
    "a negative infinity counts as finite": Mutant(
        "resilient/ext/nan/finite.py",
        old="(math.isfinite(low) and math.isfinite(high))",
        new="math.isfinite(high)",
        killer="tests/ext/nan/components/test_finite.py::"
        "test_a_scan_sees_every_element_and_does_not_overflow[dtype3]",
    ),
    "a new start forgets the skipped steps of its checkpoint": Mutant(
        "resilient/ext/nan/skips.py",
        old="self.steps = joined_steps(self.steps, self.loaded)",
        new="pass",
        killer="tests/ext/nan/components/test_skips.py::"
        "test_a_start_skips_its_own_steps_and_those_of_its_checkpoint",
    ),
    "exact mode multiplies the gradients of padding by 0": Mutant(
        "resilient/ext/exact/averaging.py",
        old="is_absent=not self._weight",
        new="is_absent=False",
        killer=EXCHANGE
        + "test_padding_whose_loss_is_not_finite_does_not_reach_the_gradients[1-exact]",
    ),
    "exact mode drops the gradients of earlier batches": Mutant(
        "resilient/ext/exact/averaging.py",
        old="total if base is None else total.add_(base)",
        new="total",
        killer=EXACT + "test_a_microbatch_without_a_backward_counts_as_zeros[1]",
    ),
    "exact mode lets a microbatch see the buffers of the one before": Mutant(
        "resilient/ext/exact/averaging.py",
        old="self._buffers.go_to_start()",
        new="pass",
        killer=EXACT + "test_other_loops[6-gan-True]",
    ),
    "the outer momentum moves a frozen parameter": Mutant(
        "resilient/ext/diloco/rounds.py",
        old="if param.requires_grad or part.any():",
        new="if True:",
        killer="tests/ext/diloco/jobs/test_diloco.py::"
        "test_the_outer_momentum_does_not_move_a_frozen_parameter",
    ),
    "a new process lacks the generators that a finished training has left": Mutant(
        "resilient/ext/trainings/sequence.py",
        old="RandomState().write(result.generators)",
        new="pass",
        killer="tests/ext/trainings/jobs/test_trainings.py::"
        "test_a_recovery_in_a_later_training_keeps_the_survivors",
    ),
}

if __name__ == "__main__":  # `make gate-cpu` runs these tests
    print(*sorted({mutant.killer for mutant in MUTANTS.values()}), sep="\n")
