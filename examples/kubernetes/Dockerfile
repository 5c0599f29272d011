# The two images of docs/operate/kubernetes.md. Build them in the root of this repository.

FROM debian:bookworm-slim AS etcd
RUN apt-get update && apt-get install -y --no-install-recommends etcd-server && rm -r /var/lib/apt/lists

# The packages of torch bring the CUDA libraries, and the node brings the driver.
FROM python:3.15-slim AS train
# GKE mounts the driver here. Triton looks for it in the same path, and torch.compile needs a C
# compiler. NCCL needs libibverbs for InfiniBand and RoCE, and its providers for the adapters.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin
RUN apt-get update && apt-get install -y --no-install-recommends g++ libibverbs1 ibverbs-providers \
    && rm -r /var/lib/apt/lists
COPY pyproject.toml README.md LICENSE /src/
COPY resilient /src/resilient
COPY launcher /src/launcher
RUN pip install --no-cache-dir '/src[etcd,gpu]'
WORKDIR /app
COPY train.py .
