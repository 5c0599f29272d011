# Builds the emulator into the virtual environment of PYTHON. This environment needs a CUDA build of
# torch, and the rest of the CUDA headers from the packages nvidia-cuda-crt and nvidia-cuda-cccl.

SITE := $(shell $(PYTHON) -c "import sysconfig; print(sysconfig.get_path('platlib'))")
OUT  := $(SITE)/gpu_emulator
NCCL := $(SITE)/nvidia/nccl/lib
INCLUDES := $(addprefix -isystem $(SITE)/,torch/include nvidia/cu13/include nvidia/nccl/include)
# A file gets its name only when it is whole. Otherwise make would keep what a killed build has left,
# and a build would break the programs that run meanwhile.
link = $(CXX) -std=c++20 -O1 -shared -fPIC -pthread $(INCLUDES) -o $@.part $(1) && mv $@.part $@

$(SITE)/gpu_emulator.pth: __init__.py $(OUT)/kernels.so $(OUT)/runtime.so $(OUT)/nvml.so $(OUT)/nccl.so
	@cp __init__.py $(OUT)/init.part && mv $(OUT)/init.part $(OUT)/__init__.py
	@echo 'import gpu_emulator; gpu_emulator.activate()' >$@.part && mv $@.part $@

# torch opens the driver and NVML by name. It finds a library with this name that is already loaded.
$(OUT)/runtime.so: runtime.cpp nccl.cpp launch.cpp clock.cpp emulator.h ../../../resilient/state/sums.cu | $(OUT)
	@$(call link,runtime.cpp nccl.cpp launch.cpp clock.cpp -Xlinker -soname=libcuda.so.1)

$(OUT)/nvml.so: $(OUT)/runtime.so
	@$(call link,-Xlinker -soname=libnvidia-ml.so.1 -Xlinker --no-as-needed $<)

# A program that opens NCCL by its name gets the real one. It must open this file instead, through
# which it finds our functions first, and then the other functions of NCCL.
$(OUT)/nccl.so: $(OUT)/runtime.so
	@$(call link,-Xlinker --no-as-needed $< $(NCCL)/libnccl.so.2 -Xlinker -rpath=$(NCCL))

$(OUT)/kernels.so: kernels.cpp emulator.h $(SITE)/torch/version.py | $(OUT)
	@$(call link,$< -L$(SITE)/torch/lib -ltorch_cpu -lc10 -lc10_cuda)

$(OUT):
	@command -v $(CXX) >/dev/null || { echo 'the emulator needs g++: apt-get install g++'; exit 1; }
	@mkdir $@
