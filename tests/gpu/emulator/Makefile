# Builds the emulator into the virtual environment of PYTHON. This environment needs a CUDA build of
# torch, and the rest of the CUDA headers from the packages nvidia-cuda-crt and nvidia-cuda-cccl.

SITE := $(shell $(PYTHON) -c "import sysconfig; print(sysconfig.get_path('platlib'))")
OUT  := $(SITE)/gpu_emulator
INCLUDES := $(addprefix -isystem $(SITE)/,torch/include nvidia/cu13/include nvidia/nccl/include)
# A file gets its name only when it is whole, because a build may be killed, or run beside a program.
link = $(CXX) -std=c++20 -O1 -shared -fPIC -pthread $(INCLUDES) -o $@.part $(1) && mv $@.part $@

$(SITE)/gpu_emulator.pth: __init__.py $(OUT)/kernels.so $(OUT)/runtime.so $(OUT)/nvml.so $(OUT)/nccl.so
	@cp __init__.py $(OUT)/init.part && mv $(OUT)/init.part $(OUT)/__init__.py
	@echo 'import gpu_emulator; gpu_emulator.activate()' >$@.part && mv $@.part $@

# torch opens the driver and NVML by name. It finds a library with this name that is already loaded.
$(OUT)/runtime.so: runtime.cpp nccl.cpp nvml.cpp launch.cpp clock.cpp emulator.h ../../../resilient/core/state/sums.cu | $(OUT)
	@$(call link,runtime.cpp nccl.cpp nvml.cpp launch.cpp clock.cpp -Xlinker -soname=libcuda.so.1)

# Both lead to our functions. A program that would open the real NCCL by name must open nccl.so.
$(OUT)/nvml.so: MORE = -Xlinker -soname=libnvidia-ml.so.1
$(OUT)/nccl.so: MORE = $(SITE)/nvidia/nccl/lib/libnccl.so.2 -Xlinker -rpath=$(SITE)/nvidia/nccl/lib
$(OUT)/nvml.so $(OUT)/nccl.so: $(OUT)/runtime.so
	@$(call link,-Xlinker --no-as-needed $< $(MORE))

$(OUT)/kernels.so: kernels.cpp emulator.h $(SITE)/torch/version.py | $(OUT)
	@$(call link,$< -L$(SITE)/torch/lib -ltorch_cpu -lc10 -lc10_cuda)

$(OUT):
	@command -v $(CXX) >/dev/null || { echo 'the emulator needs g++: apt-get install g++'; exit 1; }
	@mkdir $@
