# Each target creates the virtual environment that it needs, and updates it when pyproject.toml or
# constraints.txt has changed. `make help` prints the comments that begin with two number signs.

PYTHON ?= python3
TORCH  ?= $(shell sed -n 's/^torch==//p' constraints.txt)
# `make test TORCH=2.15.0` has environments of its own, with that release of torch.
SUFFIX := $(if $(filter-out file,$(origin TORCH)),-torch-$(TORCH))
AT_MOST_TORCH_2_15 := $(if $(filter 2.13.% 2.14.% 2.15.%,$(TORCH)),,TORCH=2.15.0)
VENV := .venv$(SUFFIX)
BIN  := $(VENV)/bin

# The GPU tests need a CUDA build of torch. Without a GPU, the emulator is built into their environment.
HAS_GPU  := $(shell nvidia-smi -L 2>/dev/null | grep -m 1 '^GPU')
GPU_VENV := $(if $(HAS_GPU),.venv-gpu,.venv-emulator)$(SUFFIX)

# Each target shows its most expensive tests, and records the times of all in build/tests/TARGET.xml.
RECORD = --costs=10 --junitxml=build/tests/$@.xml
PYTEST = $(<D)/bin/python -m pytest $(RECORD)
# Tests often wait, so more of them run at a time than the machine has cores.
PARALLEL := -n 4 --dist worksteal
# Real GPUs run one test at a time, because some tests fill their memory or measure their speed.
GPU_PYTEST = $(GPU_VENV)/bin/python -m pytest $(RECORD) --device cuda \
  $(if $(HAS_GPU),,-n 3 --dist worksteal) --gpu-report=build/$(GPU_REPORT).txt $(GPU_TESTS)
GPU_REPORT := gpu-report
EXT_JOBS   := $(wildcard tests/ext/*/jobs)
GPU_TESTS  := tests/gpu tests/generated tests/jobs/recovery tests/jobs/equivalence $(EXT_JOBS)
# `make test-nightly` clears this condition of the markers.
BY_DAY := not nightly and
# This runs all of the following targets, even if one of them fails.
EACH = $(MAKE) --no-print-directory --keep-going
NEEDS_ROOT = @test $$(id -u) = 0 && command -v ip >/dev/null || \
  { echo 'Run this as root, with iproute2: the tests on several hosts would all be skipped.'; exit 1; }

# One thread per rank is fastest if a job has more ranks than the machine has cores.
export OMP_NUM_THREADS ?= 1
# The output may go to a pipe or a log, so it is not buffered.
export PYTHONUNBUFFERED := 1
# Many interpreters import the same modules, so let them share the compiled bytecode.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-20s %s\n", $$1, $$2 }' Makefile

demo: $(VENV)/.run ## kill ranks under torchrun and under resilient-run, and compare
	@$(BIN)/python examples/demo.py

lint: $(VENV)/.dev ## run ruff, mypy and import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

# The linters use only one core, so they run beside the tests.
test: $(VENV)/.dev ## run the linters and the quick tests; TORCH=2.15.0 chooses another torch
	+@linters=$$(mktemp); $(EACH) lint >$$linters 2>&1 & $(EACH) test-quick; tested=$$?; \
	  wait $$!; linted=$$?; cat $$linters; rm $$linters; test $$tested = 0 || exit $$tested; \
	  test $$linted = 0 || { echo 'The tests have passed, but `make lint` has failed.'; exit 1; }

# Whole jobs are expensive, so only those of a list run. The other folders run without their slow tests.
WITHOUT_JOBS := $(filter-out %/jobs/ tests/gpu/ tests/ext/,$(sort $(dir $(wildcard \
  tests/*/test_*.py tests/ext/*/*/test_*.py))))
test-quick: $(VENV)/.dev
	$(PYTEST) $(PARALLEL) -m 'not frameworks' --listed $(WITHOUT_JOBS) @tests/gate/quick.txt

test-all: ## run the gate: `make test`, and chosen jobs on CPUs, several hosts (root), GPUs and with each framework
	+@$(EACH) test gate-cpu gate-gpu gate-integrations

# The frameworks are left out, because they do not support each Python and torch of the workflow.
ci: SLURM_TESTS := -m 'not slow'
ci: OLDER_TORCH := gate-old-nccl
ci: test gate-cpu gate-gpu gate-older-torch test-slurm ## run what must pass before a change is merged

# The target gate-NAME runs the tests in tests/gate/NAME.txt.
LIST = --listed @tests/gate/$(@:gate-%=%).txt
OLDER_TORCH := gate-programs gate-old-nccl

gate-cpu: $(VENV)/.dev
	$(NEEDS_ROOT)
	mkdir -p build && $(BIN)/python -m tests.mutants.mutants >build/killers.txt
	$(PYTEST) $(PARALLEL) $(LIST) @tests/gate/features.txt @build/killers.txt

# A list with one job cannot keep two cores busy, so several lists run at a time. The longest begin.
gate-integrations: gpu-venv
	+@$(EACH) $(if $(HAS_GPU),,--jobs=3 --output-sync=target) \
	  gate-older-torch gate-frameworks gate-megatron gate-vllm gate-torchtitan gate-deepspeed

gate-older-torch:
	+@$(EACH) $(AT_MOST_TORCH_2_15) $(OLDER_TORCH)

gate-frameworks: $(addprefix $(VENV)-frameworks/,.frameworks .optimizers .loaders)
	$(PYTEST) $(LIST)

gate-gpu gate-old-nccl: $(GPU_VENV)/.gpu gpu-venv
gate-deepspeed: $(GPU_VENV)-large/.large gpu-venv
gate-torchtitan: $(GPU_VENV)-titan/.titan gpu-venv
gate-megatron: $(GPU_VENV)-megatron/.megatron gpu-venv
gate-programs: $(GPU_VENV)-programs/.programs gpu-venv
gate-vllm: $(GPU_VENV)/.vllm gpu-venv
gate-gpu: OPTIONS = $(if $(HAS_GPU),,-n 3 --dist worksteal)
gate-programs: OPTIONS = -p no:huggingface_hub
gate-old-nccl: export TORCH_DIST_USE_NCCL2 := 0
# Megatron compiles its fused operators, which is left to the night.
gate-megatron: export TORCH_COMPILE_DISABLE := 1
gate-vllm: VARIABLES = PYTHONPATH=$(call SITE_OF,$(GPU_VENV))/other-vllm
gate-gpu gate-old-nccl gate-deepspeed gate-torchtitan gate-megatron gate-programs gate-vllm:
	$(VARIABLES) $(PYTEST) --device cuda $(OPTIONS) $(LIST)

PARTS := test-busy test-cpu test-frameworks test-large test-torchtitan test-megatron test-programs test-vllm \
  test-gpu-all test-gpu-old-nccl test-slurm test-kubernetes test-ray
test-nightly: export RESILIENT_SEED ?= $(shell date -u +%Y%m%d)
test-nightly: ## run all tests with new seeds, which takes many hours; PARTS=test-cpu runs one part
	+@$(EACH) BY_DAY= $(PARTS)

test-busy: $(VENV)/.dev ## run `make test` beside eight busy loops
	+$(BIN)/python -m tests.support.tools.busy 8 $(EACH) test

test-cpu: $(VENV)/.dev ## run all tests on CPUs and on several hosts (root), except for the long runs
	$(NEEDS_ROOT)
	$(PYTEST) $(PARALLEL) -m '$(BY_DAY) not scheduler and not frameworks' tests multinode_tests

COUNT ?= 10000
test-generated: $(VENV)/.dev ## compare COUNT generated scripts with plain torch, and count the outcomes
	$(BIN)/python -m tests.generated --count $(COUNT) --by holder

test-frameworks: $(addprefix $(VENV)-frameworks/,.frameworks .optimizers .loaders) llama-venv ## test Hugging Face Trainer, Accelerate, Lightning, and other optimizers and loaders
	$(PYTEST) -n 3 --dist worksteal -m '$(BY_DAY) frameworks' tests/jobs $(EXT_JOBS)

# Without this program, the tests of examples/async_rl.py are skipped.
llama-venv:
	@test -e .venv-llama/.programs || ! command -v micromamba >/dev/null || { rm -rf .venv-llama && \
	  micromamba create --quiet --yes --prefix $(abspath .venv-llama) --override-channels --channel conda-forge \
	  'llama.cpp=9222=cpu*' && touch .venv-llama/.programs; }

# They have an environment of their own, because Accelerate imports DeepSpeed wherever it finds it.
test-large: large-venv ## test DeepSpeed
	$(GPU_VENV)-large/bin/python -m pytest $(RECORD) --device cuda $(if $(HAS_GPU),,-n 2 --dist worksteal) \
	  -m '$(BY_DAY) slow' -k 'not torchtitan' tests/jobs/recovery/large
	$(GPU_VENV)-large/bin/python -m pytest -k 'zero2 or zero3' tests/jobs/recovery/formats

large-venv: $(GPU_VENV)-large/.large gpu-venv

test-torchtitan: titan-venv ## test torchtitan
	$(GPU_VENV)-titan/bin/python -m pytest $(RECORD) --device cuda $(if $(HAS_GPU),,-n 2 --dist worksteal) \
	  -m '$(BY_DAY) slow' -k torchtitan tests/jobs/recovery/large

titan-venv: $(GPU_VENV)-titan/.titan gpu-venv

# ms-swift 4.6.0 and DeepSpeed 0.18 need torch.jit.script, which torch 2.16 has removed.
test-programs: ## test LLaMA-Factory, ms-swift, TRL and DeepSpeed 0.18, on torch 2.15 unless TORCH is older
	+@$(EACH) $(AT_MOST_TORCH_2_15) test-releases

# The plugin is that of a newer release, which this environment hides. DeepSpeed 0.18.4 cannot compile its Adam for CPUs with torch 2.14.
test-releases: $(GPU_VENV)-programs/.programs gpu-venv
	$(<D)/bin/python -m pytest -p no:huggingface_hub $(RECORD) --device cuda -m '$(BY_DAY) slow' \
	  -k 'not zero2-offload' tests/jobs/recovery/programs/test_releases.py tests/jobs/recovery/large/test_deepspeed.py

programs-venv:
	+@$(if $(AT_MOST_TORCH_2_15),$(EACH) $(AT_MOST_TORCH_2_15) $@,$(EACH) $(GPU_VENV)-programs/.programs gpu-venv)

test-vllm: $(GPU_VENV)/.vllm gpu-venv ## test TRL with the weight transfer of vLLM (three GPUs, or emulated ones)
	PYTHONPATH=$(call SITE_OF,$(<D))/other-vllm $(PYTEST) --device cuda tests/jobs/recovery/inference/test_vllm.py

test-megatron: megatron-venv ## test Megatron-Core and the loop of Megatron-LM
	$(GPU_VENV)-megatron/bin/python -m pytest $(RECORD) --device cuda $(if $(HAS_GPU),,-n 2 --dist worksteal) \
	  -m '$(BY_DAY) slow' tests/jobs/recovery/large/test_megatron.py

megatron-venv: $(GPU_VENV)-megatron/.megatron gpu-venv

test-multinode: $(VENV)/.dev ## test several hosts with a real etcd (needs root for network namespaces)
	$(PYTEST) $(PARALLEL) -m 'not slow and not scheduler' multinode_tests

test-slurm: $(VENV)/.dev .venv-slurm/.programs ## test on a real Slurm (needs root and apt-get)
	$(PYTEST) $(SLURM_TESTS) multinode_tests/test_slurm.py

test-kubernetes: $(VENV)/.dev .venv-kubernetes/.programs ## test on Kubernetes (root, apt-get, micromamba)
	$(PYTEST) multinode_tests/test_kubernetes.py

test-ray: $(VENV)-ray/.ray ## test on a real Ray cluster (needs root)
	$(PYTEST) multinode_tests/test_ray.py

test-security: $(VENV)/.dev ## test the claims of docs/operate/security.md
	$(PYTEST) -m 'security and not slow' tests

# Of the tests with frameworks, this runs one for each of them.
test-gpu: ## test on GPUs, or on emulated ones, and write build/gpu-report.txt
	+@$(EACH) $(if $(HAS_GPU),test-gpu-core) test-gpu-quick $(if $(HAS_GPU),test-gpu-torchtitan)

test-gpu-core: GPU_TESTS := tests/gpu
test-gpu-core: GPU_REPORT := gpu-report-core
test-gpu-core: gpu-venv ## run only the main aborts, votes, kills and resizes of NCCL; one GPU is enough
	$(GPU_PYTEST) -m gpu_core

test-gpu-quick: gpu-venv
	$(GPU_PYTEST) -m 'not slow and (gpu or not frameworks)'

test-gpu-torchtitan: titan-venv
	$(GPU_VENV)-titan/bin/python -m pytest $(RECORD) --device cuda --gpu-report=build/gpu-report-torchtitan.txt \
	  -m slow -k as_it_is_shipped tests/jobs/recovery/large/test_torchtitan.py

# Torch 2.16 has only the new back end, and would ignore the variable.
test-gpu-old-nccl: ## repeat the tests of NCCL with its old back end, on torch 2.15 unless TORCH is older
	+@$(EACH) $(AT_MOST_TORCH_2_15) TORCH_DIST_USE_NCCL2=0 \
	  GPU_REPORT=gpu-report-old-nccl test-gpu-nccl

test-gpu-nccl: GPU_TESTS := $(patsubst %,tests/gpu/test_%.py,aborted_collectives compiled nccl node_test options recoveries)
test-gpu-nccl: gpu-venv
	$(GPU_PYTEST) $(if $(BY_DAY),-m 'not slow')

test-gpu-all: gpu-venv ## run all tests that can run on GPUs
	$(GPU_PYTEST) --timeout 1800

gpu-venv: $(GPU_VENV)/.gpu
	$(if $(HAS_GPU),,@$(MAKE) --silent -j 2 -C tests/gpu/emulator PYTHON=$(abspath $(<D))/bin/python)

# The targets test-next-* upgrade an environment of their own beyond all pins and upper bounds.
UPGRADE = $(<D)/bin/python tests/support/tools/newest.py
NIGHTLY_INDEX ?= https://download.pytorch.org/whl/nightly
# This is the release of CUDA that `pip install torch` brings.
NIGHTLY_CUDA ?= cu132
TORCH_CONTRACTS := $(addprefix tests/components/,data devices gradients loop process setup state torch_private \
  commands/test_export.py rendezvous/etcd/test_torchrun.py) tests/jobs/equivalence \
  $(patsubst %,tests/ext/%/components,deferred_init exact inject nan rehearsal script_checks trainings verify) \
  $(wildcard tests/ext/storage/components/test_checkpoint_*.py)

test-next-torch: .venv-next-torch/.dev ## run the contract tests with the nightly build of torch
	$(UPGRADE) --nightly $(NIGHTLY_INDEX)/cpu torch
	$(PYTEST) $(PARALLEL) -m 'not nightly and not frameworks' $(TORCH_CONTRACTS)

test-next-nccl: .venv-next-nccl/.gpu ## test the aborts of NCCL with the nightly CUDA build of torch
	$(UPGRADE) --nightly $(NIGHTLY_INDEX)/$(NIGHTLY_CUDA) torch
	+@$(EACH) GPU_VENV=$(<D) gpu-venv
	$(<D)/bin/python -c 'import torch; assert torch.cuda.device_count() > 1, "the tests would be skipped"'
	$(PYTEST) --device cuda tests/gpu/test_nccl.py

test-next-frameworks: $(addprefix .venv-next-frameworks/,.frameworks .optimizers .loaders) ## test the newest releases of the frameworks
	$(UPGRADE) transformers accelerate lightning pytorch-lightning trl datasets peft torchdata
	$(PYTEST) -n 3 --dist worksteal -m 'not nightly and frameworks' tests/jobs $(EXT_JOBS)

# The variable hides a banner about the future of mkdocs.
docs: .venv-docs/.docs ## build the documentation site in build/site
	@NO_MKDOCS_2_WARNING=1 $(<D)/bin/mkdocs build --strict --quiet --config-file docs/site/mkdocs.yml
	@echo 'to read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/site'

bench: $(VENV)/.dev ## run the main benchmarks of docs/reference/benchmarks.md
	for bench in recovery.real_size recovery.recovery_time 'hardware.slow_ranks --jobs 2' overhead.step_overhead \
	  overhead.memory overhead.checkpoint_stall overhead.exact_cost scale.core_scale \
	  scale.many_nodes; do $(BIN)/python -m bench.$$bench || exit; done

bench-gpu: gpu-venv ## measure real models on GPUs, or compute the cost of a healthy step on emulated ones
	$(GPU_VENV)/bin/python -m $(if $(HAS_GPU),bench.gpu.real_models,bench.overhead.gpu_idle)

bench-ray: $(VENV)-ray/.ray ## compare a recovery with that of Ray Train (needs root)
	$(<D)/bin/python -m bench.comparisons.ray_train

clean: ## remove everything that these targets have created
	rm -rf .venv $(addprefix .venv-,torch-* next-* frameworks ray gpu* emulator* llama docs slurm kubernetes)
	rm -rf build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +

# The file ENVIRONMENT/.NAME says that this environment has the packages of PACKAGES.NAME. Compiling
# all their modules in advance would take longer than installing them.
FRAMEWORKS          := -e '.[dev,transformers,accelerate,lightning]' trl datasets
PACKAGES.run        := -e '.[demo,etcd]'
PACKAGES.dev        := -e '.[dev,s3-tests]'
PACKAGES.ray        := -e '.[dev,ray]' 'ray[train]'
PACKAGES.frameworks := $(FRAMEWORKS) webdataset wandb gymnasium hydra-core peft gguf
PACKAGES.gpu        := $(FRAMEWORKS) $(if $(HAS_GPU),,nvidia-cuda-crt nvidia-cuda-cccl)
PACKAGES.docs       := mkdocs-material
PACKAGES.optimizers := pytorch_optimizer timm bitsandbytes torchao
PACKAGES.vllm       := vllm pybase64 peft
PACKAGES.loaders    := litdata boto3 botocore jmespath s3transfer tifffile \
  mosaicml-streaming brotli catalogue cramjam python-snappy zstd \
  grain array-record etils portpicker zipp

# The emulator and the GPUs need a CUDA build, even if pip also knows an index with CPU builds.
CUDA_BUILD = $(TORCH),!=$(TORCH)+cpu

CHECK_PYTHON = \
  $(PYTHON) -c 'import sys; sys.exit(not (3, 14) <= sys.version_info < (3, 16))' 2>/dev/null || \
    { echo '$(PYTHON) is not Python 3.14 or 3.15: choose one, as in `make PYTHON=python3.14 $(MAKECMDGOALS)`.' >&2; exit 1; }; \
  $(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || \
    { echo "$(PYTHON) lacks python3-venv: run \`apt-get install $$($(PYTHON) -V | sed -E 's/P(ython) (3.[0-9]+).*/p\1\2/')-venv\`." >&2; exit 1; }

# pip does not notice that a package is only half installed. So the file .unfinished exists while an
# environment changes, and the next set-up empties an environment in which it finds this file. That
# also holds for a target that is up to date, because .run and .dev share an environment.
.SECONDEXPANSION:
$(VENV)/.run $(VENV)/.dev $(VENV)-ray/.ray $(VENV)-frameworks/.frameworks .venv-docs/.docs \
  $(sort $(GPU_VENV)/.gpu .venv-next-nccl/.gpu) .venv-next-torch/.dev .venv-next-frameworks/.frameworks: \
  pyproject.toml constraints.txt $$(if $$(wildcard $$(@D)/.unfinished),unfinished)
	@test ! -e $(@D)/.unfinished -a -x $(@D)/bin/python -a -x $(@D)/bin/pip || { $(CHECK_PYTHON); }
	@if test -e $(@D)/.unfinished; then echo 'setting up $(@D) from the start, because its last set-up did not finish'; \
	  find $(@D)/ -mindepth 1 ! -name .unfinished -delete; else echo 'setting up $(@D) (once)'; fi
	@mkdir -p $(@D) && touch $(@D)/.unfinished
	@test -x $(@D)/bin/python -a -x $(@D)/bin/pip || $(PYTHON) -m venv $(@D)
	@sed 's/^torch==.*/torch==$(if $(filter .gpu,$(@F)),$(CUDA_BUILD),$(TORCH))/' constraints.txt >$(@D)/constraints.txt
	@$(@D)/bin/python -m pip --disable-pip-version-check install --quiet --no-compile -c $(@D)/constraints.txt $(PACKAGES$(@F))
	@rm $(@D)/.unfinished && touch $@

# The following environments see the packages of the GPU environment.
SITE_OF = $$($(1)/bin/python -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
INSTALL_LARGE = $(@D)/bin/python -m pip --disable-pip-version-check install --quiet --no-compile -c $(@D)/constraints.txt
define ABOVE_GPU_VENV
@echo 'setting up $(@D) (once)'
@$(PYTHON) -m venv --clear $(@D)
@echo "import site; site.addsitedir('$(call SITE_OF,$(<D))')" >$(call SITE_OF,$(@D))/gpu.pth
@cp $(<D)/constraints.txt $(@D)/constraints.txt
endef

$(GPU_VENV)-large/.large: $(GPU_VENV)/.gpu
	$(ABOVE_GPU_VENV)
	@$(INSTALL_LARGE) deepspeed
	@$(INSTALL_LARGE) --no-deps -e .
	@touch $@

$(GPU_VENV)-megatron/.megatron: $(GPU_VENV)/.gpu
	$(ABOVE_GPU_VENV)
	@$(INSTALL_LARGE) -e '.[megatron]'
	@touch $@

# torchtitan and its older datasets come without their requirements, which exclude our release of transformers.
$(GPU_VENV)-titan/.titan: $(GPU_VENV)/.gpu
	$(ABOVE_GPU_VENV)
	@sed -i -e 's/^datasets==.*/datasets==4.7.0/' -e 's/^grain==.*/grain==0.2.18/' $(@D)/constraints.txt
	@$(INSTALL_LARGE) einops grain httpx spmd_types torch_checkpointing torch_remat renderers
	@$(INSTALL_LARGE) --no-deps torchtitan datasets -e .
	@touch $@

# This one has the releases that LLaMA-Factory pins. A folder has what only the current TRL adds to its path.
# The programs come without the requirements of their web pages. They must start a torchrun with the Python of this environment.
$(GPU_VENV)-programs/.programs: $(GPU_VENV)/.gpu tests/jobs/recovery/programs/requirements.txt
	$(ABOVE_GPU_VENV)
	@grep -E '^(torch|numpy|protobuf)==' $(<D)/constraints.txt >$(@D)/constraints.txt
	@$(INSTALL_LARGE) -r tests/jobs/recovery/programs/requirements.txt
	@$(INSTALL_LARGE) --no-deps llamafactory==0.9.5 ms-swift==4.6.0 torchaudio==2.11.1 -e .
	@$(INSTALL_LARGE) --no-deps --target $(@D)/for-trl $$(grep ^peft== constraints.txt)
	@sed '1s|.*|#!$(abspath $(@D))/bin/python|' $(<D)/bin/torchrun >$(@D)/bin/torchrun && chmod +x $(@D)/bin/torchrun
	@touch $@

# These packages lie in folders that only their own tests add to their path, because transformers would import them in
# every test. They come without their requirements, such as torchvision and an older transformers, which no test needs.
define INSTALL_APART
@rm -rf $(call SITE_OF,$(@D))/other-$(subst .,,$(@F))
@$(@D)/bin/python -m pip --disable-pip-version-check install --quiet --no-compile -c $(@D)/constraints.txt \
  --no-deps --target $(call SITE_OF,$(@D))/other-$(subst .,,$(@F)) $(PACKAGES$(@F))
@touch $@
endef

%/.optimizers: %/.frameworks
	$(INSTALL_APART)

%/.loaders: %/.frameworks
	$(INSTALL_APART)

%/.vllm: %/.gpu
	$(INSTALL_APART)

unfinished:

include multinode_tests/schedulers.mk
