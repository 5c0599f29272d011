"""Mistakes that are put into the data plane on purpose. `make test` must notice each of them.

A mutant replaces one piece of text in one file of the product. It names its *killer*, the test of
`make test` that fails because of this mistake. test_mutants.py checks both.

A killer must fail each time, so it forces the order of events and never depends on a race. It must
also fail at an assertion in its own file. Any mistake can cause a crash or a timeout, so these do
not show that the test looks at the right thing.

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


BODY = "tests/components/loop/test_body.py::"
DISK = "tests/ext/storage/components/test_checkpoint_writer.py::"
OPTIMIZERS = "tests/components/state/objects/test_optimizers.py::"
PROTECT = "tests/components/state/test_protect.py::"
PROVISIONAL = "tests/components/loop/test_steps_provisional.py::"
RANK_STATE = "tests/components/state/test_rank_state.py::"
SHARDED = "tests/components/state/test_protect_sharded.py::"
BESIDE = "tests/components/data/test_beside.py::"
DATA = "tests/components/data/test_loader.py::"
EXCHANGE = "tests/components/gradients/test_allreduce.py::"
SAMPLERS = "tests/components/data/test_sampling.py::"
STEPS = "tests/components/loop/test_steps.py::"
STREAMS = "tests/components/data/test_stream.py::"

MUTANTS = {
    # ------------------------------------------------------------ the state
    "a provisional commit overwrites the buffers of the step before": Mutant(
        "resilient/core/state/committed_step/live.py",
        old="gate = self._gate if self._open and self._open.before else None",
        new="gate = None",
        killer=PROVISIONAL
        + "test_the_verdict_decides_with_which_step_a_survivor_continues[False-True]",
    ),
    "the optimizer does not wait for the copy": Mutant(
        "resilient/core/state/committed_step/live.py",
        old="context.wait_for_copies()",
        new="pass",
        killer=PROTECT + "test_the_optimizer_waits_for_the_copy_of_the_last_step",
    ),
    "a step does not mark the state as changed": Mutant(
        "resilient/core/state/committed_step/live.py",
        old="committed.is_dirty = True\n\n    def _looks_for",
        new="pass\n\n    def _looks_for",
        killer=PROTECT + "test_fused_steps_do_not_move_versions_but_are_seen[SGD-fused]",
    ),
    "a survivor offers its step without a look": Mutant(
        "resilient/core/state/committed.py",
        old="self.is_dirty = self.is_dirty or bool(self.written())",
        new="pass",
        killer=PROTECT + "test_what_is_held_when",
    ),
    "a copy is not read back": Mutant(
        "resilient/core/state/copies/copier.py",
        old="return self._watch.written({name: copies[name] for name in names})",
        new="return set()",
        killer="tests/components/state/copies/test_memory_checkpoint.py::"
        "test_a_torn_copy_is_repeated_or_is_no_checkpoint[False]",
    ),
    "a restored attribute of an optimizer is taken for one of the set-up": Mutant(
        "resilient/core/state/objects/optimizer_attributes.py",
        old="if is_same and (anchor, key) not in self._restored:",
        new="if is_same:",
        killer=OPTIMIZERS + "test_a_helper_that_outlives_the_call_stays_in_the_state",
    ),
    "the checkpoints of abandoned steps stay": Mutant(
        "resilient/core/state/committed_step/resumption.py",
        old="checkpoints.erase_after(point.version)",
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
        "resilient/core/protocol/peer_page.py",
        old="if write.label is None:",
        new="if True:",
        killer="tests/unit/protocol/test_peer_page.py::test_a_record_has_left_when_the_call_returns",
    ),
    "the records of a checkpoint go before the checkpoint": Mutant(
        "resilient/core/protocol/node_memory/budget.py",
        old="if turn in newest or turn in of_checkpoints",
        new="if turn in newest",
        killer="tests/components/state/copies/test_held_image.py::"
        "test_a_checkpoint_keeps_the_records_of_its_ranks_and_the_other_ones_go",
    ),
    "a rank keeps an old record, although another rank has a newer one": Mutant(
        "resilient/core/state/moving/restore.py",
        old="not (has_own and report.version >= record.version)",
        new="not has_own",
        killer="tests/components/state/test_transfer.py::test_the_newest_record_reaches_its_rank",
    ),
    "a fork without Python's hooks shares the arena": Mutant(
        "resilient/ext/arena/host.py",
        old="_advise(pages, mmap.MADV_DONTFORK)",
        new="pass",
        killer="tests/ext/arena/components/test_arena.py::"
        "test_a_forked_child_has_the_values_of_its_moment_or_none[no_hooks]",
    ),
    "the files of a checkpoint get no fsync": Mutant(
        "resilient/ext/storage/places/disk.py",
        old="os.fsync(file.fileno())",
        new="pass",
        killer=DISK + "test_all_files_are_durable_before_a_checkpoint_has_its_name",
    ),
    "the directories of a checkpoint get no fsync": Mutant(
        "resilient/ext/storage/places/disk.py",
        old="os.fsync(fd)",
        new="pass",
        killer=DISK + "test_all_files_are_durable_before_a_checkpoint_has_its_name",
    ),
    "the directory of the metadata gets no fsync": Mutant(
        "resilient/ext/storage/checkpoint_folder.py",
        old="(self.place / METADATA).sync()",
        new="pass",
        killer=DISK + "test_the_directories_of_all_shards_are_durable",
    ),
    "a later start removes what an earlier one was told to keep": Mutant(
        "resilient/ext/storage/checkpoint_retention.py",
        old="max(own, keep)",
        new="keep",
        killer="tests/ext/storage/components/test_checkpoint_retention.py::"
        "test_a_checkpoint_stays_under_the_rule_by_which_it_was_written[disk]",
    ),
    "a load of the best weights is not noticed": Mutant(
        "resilient/ext/storage/final_weights.py",
        old="self._keep(is_sure=True)",
        new="pass",
        killer="tests/jobs/recovery/stopping/test_starts.py::"
        "test_a_checkpoint_has_the_sections_that_all_ranks_have_completed",
    ),
    # ------------------------------------------------------------ steps and epochs
    "a step counts as finished during its section": Mutant(
        "resilient/core/loop/steps.py",
        old="self.body.go_on(self.step + self.is_made)",
        new="pass",
        killer=BODY + "test_the_step_of_a_section_is_finished_with_the_request_for_the_next_batch",
    ),
    "an abort within job.commit() skips the code after it": Mutant(
        "resilient/core/loop/steps.py",
        old="self.body.go_on(self.step + (always or self.is_made))",
        new="pass",
        killer=BODY
        + "test_an_abort_within_the_commit_leaves_the_step_open_if_code_follows[commit_early]",
    ),
    "the record of an open step shows that a lost rank has finished it": Mutant(
        "resilient/core/state/small_state/rank_state.py",
        old="0 if of_all.was_open else ",
        new="",
        killer=BODY
        + "test_the_record_of_a_lost_rank_shows_no_end_of_a_step_that_was_open[commit_early-False]",
    ),
    "a rank without its record gets new random numbers": Mutant(
        "resilient/core/state/small_state/rank_state.py",
        old="{*names, GENERATORS}",
        new="names",
        killer=RANK_STATE
        + "test_all_ranks_go_back_for_a_loss_that_the_script_has_not_accepted[handled2]",
    ),
    "the ranks do not vote before the optimizer": Mutant(
        "resilient/core/loop/optimizer_hooks.py",
        old="\n        steps.vote_for_step(optimizer, is_gated=is_gated, may_pause=may_pause)",
        new="",
        killer=STEPS + "test_no_shard_is_stepped_unless_all_ranks_come_to_the_optimizer",
    ),
    "the code before the batches changes the modules twice": Mutant(
        "resilient/core/loop/epochs.py",
        old="self._replay.rewind_modules(is_early=is_early)",
        new="pass",
        killer=STEPS + "test_the_code_before_the_batches_changes_the_model_only_once",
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
}
