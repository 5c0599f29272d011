# `make docs` builds the site from the pages in docs/ into build/site.
site_name: resilient
site_description: Elastic fault tolerance for PyTorch training
docs_dir: ..
site_dir: ../../build/site
use_directory_urls: false # links also work without a web server, but the search does not
exclude_docs: |
  /site/*
  !/site/style.css
hooks:
  - hooks.py

nav:
  - Start:
      - Overview: index.md
      - Quick start: start/quick-start.md
      - I run a program: start/program.md
      - Check a script: start/check.md
  - Guide:
      - Convert a script: guide/script.md
      - Loaders: guide/loaders.md
      - State and data: guide/state-and-data.md
      - Run a job: guide/running.md
      - What is restored: guide/restored.md
      - Debug a script: guide/debugging.md
      - Stop, change and continue: guide/starting-again.md
      - Where checkpoints are stored: guide/storage.md
      - Several trainings: guide/trainings.md
      - Take back a spike: guide/spikes.md
      - Fewer ranks: guide/fewer-ranks.md
      - Exactness: guide/exactness.md
      - Parallelism: guide/parallel.md
      - Experts and long contexts: guide/meshes.md
      - Slow links: guide/diloco.md
      - Reinforcement learning: guide/engines.md
      - Hugging Face Trainer: guide/huggingface-trainer.md
      - TRL: guide/trl.md
      - Accelerate: guide/accelerate.md
      - Lightning: guide/lightning.md
      - Lightning Fabric: guide/fabric.md
      - Hydra: guide/hydra.md
  - Large frameworks:
      - torchtitan: frameworks/torchtitan.md
      - DeepSpeed: frameworks/deepspeed.md
      - Megatron: frameworks/megatron.md
      - Write an adapter: frameworks/adapters.md
  - Operate:
      - Several nodes: operate/multi-node.md
      - Outages: operate/outages.md
      - Broken machines: operate/broken-machines.md
      - Wrong numbers: operate/wrong-numbers.md
      - Slurm: operate/slurm.md
      - Kubernetes: operate/kubernetes.md
      - Python and Ray: operate/launch.md
      - GPUs: operate/gpu.md
      - Monitoring: operate/monitoring.md
      - Health checks: operate/health.md
      - The code of a job: operate/code.md
      - Exit codes: operate/exit-codes.md
      - Security: operate/security.md
      - Cost of failures: operate/plan.md
  - Reference:
      - API: reference/api.md
      - Options: reference/options.md
      - Benchmarks: reference/benchmarks.md
      - Checkpoint files: reference/checkpoints.md
      - Dependencies: reference/dependencies.md
      - Glossary: glossary.md
      - Changes: changelog.md
  - Internals:
      - Design: internals/design.md
      - Literature: internals/literature.md
      - One batch: internals/batch.md
      - One tensor: internals/tensor.md
      - One SIGKILL: internals/sigkill.md
      - Patches: internals/patches.md
      - Simulator: internals/simulator.md
      - Back ends of NCCL: internals/nccl.md
      - GPU emulator: internals/emulator.md

theme:
  name: material
  font: false # no request leaves the site
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - search.highlight
    - search.suggest
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Use dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Use light colours}
extra_css:
  - site/style.css

markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
