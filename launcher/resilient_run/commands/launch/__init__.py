"""Starts a job from Python, for example from a notebook. Begin to read at local.py.

The caller cannot be the agent, because an agent forks, and a notebook has threads and perhaps a
CUDA context. So the call is written to a file, and a new `resilient-run` runs it in each rank.

    local.py      `launch`, which runs one `resilient-run` and waits for its end
    __main__.py   the script of this job
    by_value.py   sends the classes of the caller on to data workers
    on_ray.py     `launch_on_ray`, which does the same in one Ray task for each node

The pickled files lie in a directory that only the user can open. Only processes of the same node
write and read them. Between nodes, Ray carries the call and its result, as it does for any task.
"""
