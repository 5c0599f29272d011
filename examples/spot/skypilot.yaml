# One node of a job on spot machines. Launch it once for each node: SkyPilot would stop all nodes of
# a task with `num_nodes` when one of them is preempted. See docs/operate/spot.md.
resources:
  infra: aws/us-east-1
  accelerators: A100:8
  use_spot: true
  job_recovery:
    # The node was cut off, is unfit or has left, and the job can continue.
    recover_on_exit_codes: [68, 69, 74, 75]

workdir: .

envs:
  ETCD: null
  JOB: null
  BUCKET: null
  CLOUD: aws

setup: |
  uv venv --python 3.14 ~/venv
  uv pip install --python ~/venv '.[etcd,s3]'

run: |
  source ~/venv/bin/activate
  resilient-run --nnodes 6:8 --nproc-per-node 8 --max-restarts 10 \
      --rdzv-backend etcd3 --rdzv-endpoint "$ETCD:2379" --rdzv-id "$JOB" --rdzv-conf join_timeout=86400 \
      --checkpoint-dir "$BUCKET/$JOB" --notice "python examples/spot/notice.py $CLOUD" \
      train.py
