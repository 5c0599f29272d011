"""Everything that runs outside of a training process. Begin to read at core/agent/loop.py.

commands/  `resilient-run`, the tools of `resilient`, and `resilient.launch`
slurm.py   the command `resilient-srun`; slurm_step.py is its counterpart in each agent
builtin/   puts an agent together, and has the services that belong to no extension
output/    the console, the live page and the metrics
report/    the numbers and the texts that follow from a journal
health/    the public types for the health checks of users
ext/       the extensions, each with its service of the agent and its policy
core/      the kernel: processes, heartbeats, the rendezvous and generations
"""
