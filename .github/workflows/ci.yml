name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
        torch: ["2.13.0", "2.14.1", "2.15.0", "2.16.0"]
        exclude: # these have no build for this Python
          - {python: "3.15", torch: "2.13.0"}
          - {python: "3.15", torch: "2.14.1"}
    env:
      TORCH: ${{ matrix.torch }}
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Make room for two environments with CUDA libraries
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # The tests on several hosts need root for their network namespaces, and are skipped without it.
      - name: Run the tests
        env: # the emulator needs torch 2.14
          COMMAND: ${{ matrix.torch == '2.13.0' && 'make test' || '.ci/run' }}
        run: sudo --preserve-env=TORCH,PIP_NO_CACHE_DIR env "PATH=$PATH" $COMMAND

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part:
          [test-busy, test-cpu, test-frameworks, test-large, test-torchtitan, test-megatron, test-programs, test-vllm,
           test-gpu-all, test-gpu-old-nccl, test-slurm, test-kubernetes, test-ray]
    env:
      PIP_NO_CACHE_DIR: "1"
      # Only the environment of the emulator needs the CUDA libraries.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - name: Make room for the environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Install a second release of etcd
        run: sudo apt-get -q update && sudo apt-get -q install -y --no-install-recommends etcd-server
      # The seed is the date. The header of each run of pytest says how to repeat it.
      - run: sudo --preserve-env=PIP_NO_CACHE_DIR,PIP_EXTRA_INDEX_URL env "PATH=$PATH" make test-nightly PARTS=${{ matrix.part }}
      - name: Keep the outcome and the time of each test
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: nightly-${{ matrix.part }}
          path: build/tests

  fresh-seeds:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      NUM_SEEDS: 10000
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -c constraints.txt msgspec
      # Each seed begins with the date. A failure prints its seed, and the command that repeats it.
      - name: Simulate jobs with the seeds of this day
        run: |
          first=$(date -u +%Y%m%d)00000
          seeds=$first:$((first + NUM_SEEDS))
          echo "seeds $seeds"
          python -u -m tests.simulation --seeds "$seeds" --jobs "$(nproc)"
