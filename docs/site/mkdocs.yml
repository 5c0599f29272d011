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

not_in_nav: |
  /internals/*

nav:
  - Getting started:
      - Overview: index.md
      - start/quick-start.md
      - start/unmodified.md
      - guide/script.md
      - start/program.md
      - start/check.md
      - guide/guarantees.md
  - Writing scripts:
      - guide/state.md
      - guide/data.md
      - guide/train-function.md
      - guide/checkpoints.md
      - guide/resuming.md
      - guide/trainings.md
  - Scaling:
      - guide/fewer-ranks.md
      - guide/exactness.md
      - guide/parallel.md
      - guide/meshes.md
      - guide/diloco.md
      - guide/engines.md
  - Frameworks:
      - frameworks/huggingface-trainer.md
      - frameworks/trl.md
      - frameworks/accelerate.md
      - frameworks/lightning.md
      - frameworks/fabric.md
      - frameworks/hydra.md
      - frameworks/torchtitan.md
      - frameworks/deepspeed.md
      - frameworks/fsdp1.md
      - frameworks/megatron.md
      - frameworks/adapters.md
  - Clusters:
      - operate/multi-node.md
      - operate/slurm.md
      - operate/kubernetes.md
      - operate/spot.md
      - operate/launch.md
      - operate/gpu.md
      - operate/security.md
      - operate/plan.md
  - Operating:
      - operate/monitoring.md
      - operate/code.md
      - operate/fault-injection.md
      - operate/troubleshooting.md
  - Faults:
      - operate/hangs.md
      - operate/outages.md
      - operate/broken-machines.md
      - operate/health.md
      - operate/corruption.md
      - operate/spikes.md
  - Reference:
      - reference/options.md
      - reference/api.md
      - reference/adapter-api.md
      - reference/rendezvous.md
      - reference/frameworks.md
      - reference/limits.md
      - reference/benchmarks.md
      - reference/formats.md
      - glossary.md
      - changelog.md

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
      toggle: {icon: material/weather-night, name: Use dark colors}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Use light colors}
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
