# The two images of docs/operate/kubernetes.md. Build them in the root of this repository.

FROM debian:bookworm-slim AS etcd
RUN apt-get update && apt-get install -y --no-install-recommends etcd-server && rm -r /var/lib/apt/lists

# The packages of torch bring the CUDA libraries, and the node brings the driver.
FROM python:3.15-slim AS train
COPY pyproject.toml README.md LICENSE /src/
COPY resilient /src/resilient
COPY launcher /src/launcher
RUN pip install --no-cache-dir '/src[etcd,gpu]'
WORKDIR /app
COPY train.py .
