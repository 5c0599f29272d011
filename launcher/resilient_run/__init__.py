"""The launcher: the command `resilient-run`, which takes every option of torchrun.

`cli` turns a command line into `options`, and forks the `zygote`. The rest of this process is the
`agent`: an event loop around the decisions of resilient/core. `worker_pool` starts and watches the
workers of this node. `bootstrap` prepares a new worker and runs the script in it.

The other modules are:

* for one worker: `workers` (the worker as the agent sees it), `rank_pages` (its progress page after
  its end), `worker_probe` (whether it makes progress), `stacks` (where it hangs), `diagnostics`
  (why it has ended), `environment`, `logs`, and `scratch` (its temporary files)
* for several nodes: `rendezvous_session`, `leader_loop`, `peers`, and `stores` (a TCPStore for each
  generation)
* for checkpoints: `writer`, `checkpoint_copy` and `checkpoint_lock`
* for people: `journal`, `status`, `web`, `metrics`, `exporters` and `console`
"""
