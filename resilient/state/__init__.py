"""The training state of a worker: how it is kept, copied, sent to other ranks and written to disk.

* `protect` keeps the state of a process, so that the training can continue after a fault.
* `restore` gives each rank of a new generation its share of the state, which `parts` defines.
  `rank_shards` finds whole tensors that differ between the ranks, and `owners` the objects that
  only some ranks have.
* `registry` and `optimizers` read and write the objects that are equal on all replicas.
* `rank_state` keeps the small state of each rank. It reads the other objects with `objects`,
  `values` and `marks`, the buffers with `buffers`, and the generators with `rng`.
* `fills` puts off the initialisation of parameters that are going to be restored.
* `committed` and `snapshot` hold the last committed step, and notice when it is overwritten.
* `transfer` moves tensors between ranks. `reshard` uses it to fill the parts of a new mesh, which
  `sharding` describes and `shard_checks` checks.
* `memory_checkpoint` and `peer_checkpoint` keep copies in host memory. `checkpoint_writer` and
  `checkpoint_reader` handle checkpoints on disk. `writer_process` writes them outside the workers.
* `encoding` converts plain values to bytes, and `gather` exchanges them between ranks.
* `export` writes a protected object as a plain state dict. `fingerprint` computes checksums of
  tensors.
"""
