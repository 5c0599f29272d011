// Replaces each CUDA kernel of ATen by the CPU kernel, on the same memory and in stream order.
//
// If the stream is idle, the CPU kernel runs at once. Otherwise the host must run ahead, even of a
// collective that hangs, and so it needs the shapes of the results before the values exist. A
// *rehearsal* on zeros gives these shapes, and the errors that the arguments cause. An error that
// only the real values cause is a device-side assert.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/_log_softmax.h>
#include <ATen/ops/_softmax.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_like.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>

#include <map>
#include <set>

#include "emulator.h"
using at::Tensor;
using c10::DispatchKey, c10::IValue, c10::OperatorHandle;
using torch::jit::Stack;

namespace {
// Applies a function to each tensor in an argument, which may be a list.
IValue map(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor() && value.toTensor().defined()) return function(value.toTensor());
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& item : value.toListRef()) list.push_back(map(item, function));
  return list;
}

std::vector<Tensor> tensors_in(const Stack& values) {
  std::vector<Tensor> found;
  for (auto& value : values) map(value, [&](auto& tensor) { return found.emplace_back(tensor); });
  return found;
}

// Returns a CPU tensor that has the layout of another tensor, and the given memory.
Tensor with_memory(const Tensor& tensor, c10::DataPtr memory) {
  c10::Storage storage({}, tensor.storage().nbytes(), std::move(memory),
                       c10::GetAllocator(at::kCPU), /*resizable=*/tensor.numel() == 0);
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(
      tensor.sizes(), tensor.strides(), tensor.numel() ? tensor.storage_offset() : 0);
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

// Like a real kernel, the result does not keep the memory of the device alive.
Tensor on_host(const Tensor& tensor) {
  return with_memory(tensor, {emulator::bytes_of(tensor.storage().data()), at::kCPU});
}

Tensor for_rehearsal(const Tensor& tensor) {
  if (tensor.is_cpu()) return tensor;
  void* zeros = calloc(tensor.storage().nbytes() + 1, 1);
  return with_memory(tensor, {zeros, zeros, free, at::kCPU});
}

bool is_written(const c10::Argument& argument) {
  return argument.alias_info() && argument.alias_info()->isWrite();
}

// Keeps autograd, autocast and the modes of the caller away from the CPU kernels.
struct PlainDispatch : c10::impl::ForceDispatchKeyGuard {
  PlainDispatch()
      : ForceDispatchKeyGuard(c10::default_included_set,
                              c10::default_excluded_set |
                                  c10::autograd_dispatch_keyset_with_ADInplaceOrView) {}
};

// A call of a CPU kernel. It may resize its `out` arguments.
struct Call {
  OperatorHandle op;
  uint64_t seed;
  Stack arguments, results;

  void run() {
    PlainDispatch plain;
    results = arguments;
    if (auto index = op.schema().argumentIndexWithName("generator"))
      results[*index] = at::detail::createCPUGenerator(seed);
    op.callBoxed(&results);
  }

  // Returns false after a device-side assert.
  bool run_on_device() try {
    return run(), true;
  } catch (const std::exception& error) {
    fprintf(stderr, "device-side assert in %s: %.100s\n", op.schema().name().c_str(), error.what());
    return emulator::lose_context(), false;
  }

  // Returns the new tensors among the results, and then the arguments with these numbers.
  std::vector<Tensor> outputs(const std::vector<size_t>& resized) const {
    Stack values;
    for (size_t i = 0; i < results.size(); i++)
      if (!op.schema().returns()[i].alias_info()) values.push_back(results[i]);
    for (size_t i : resized) values.push_back(tensors_in(arguments)[i]);
    return tensors_in(values);
  }
};

// Derives a seed from torch's real CUDA generator, so that saving and restoring this one works.
uint64_t draw_seed(const IValue& given, at::Device device) {
  at::Generator generator =
      given.isGenerator() ? given.toGenerator() : at::globalContext().defaultGenerator(device);
  TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator");
  std::lock_guard lock(generator.mutex());
  uint64_t offset = generator.get_offset();
  generator.set_offset(offset + 4);
  return (generator.current_seed() * 0x9e3779b97f4a7c15 + offset) * 0xbf58476d1ce4e5b9 >> 32;
}

bool takes_indices(const OperatorHandle& op) {
  return op.schema().name() == "aten::index" || op.schema().name() == "aten::_index_put_impl_";
}

// Returns whether the host must wait for the device, because it needs values and not only shapes.
bool needs_values(const OperatorHandle& op, const Stack& arguments) {
  if (takes_indices(op))
    return std::ranges::any_of(tensors_in({arguments[1]}), [](auto& indices) {
      return indices.scalar_type() == at::kBool || indices.is_cpu();
    });
  return op.hasTag(at::Tag::dynamic_output_shape) || op.hasTag(at::Tag::data_dependent_output);
}

// Only scalars and indices may be on the CPU. They are copied, because the script may change them.
// A stream would also need the GIL to release the original, and a launch may block with the GIL.
Tensor for_kernel(const Tensor& tensor, const OperatorHandle& op, size_t index, at::Device device) {
  if (is_written(op.schema().arguments()[index])) tensor.mutable_data_ptr();  // ends copy-on-write
  else if (tensor.is_cpu() && (tensor.dim() == 0 || (takes_indices(op) && index == 1))) {
    Tensor copy = tensor.clone();
    if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) copy.unsafeGetTensorImpl()->set_wrapped_number(true);
    return copy;
  }
  if (tensor.device() != device) {
    TORCH_CHECK(op.schema().name() == "aten::copy_", "Expected all tensors to be on the same ",
                "device, but found ", device, " and ", tensor.device(), " in ", op.schema().name());
    c10::cuda::getCurrentCUDAStream(tensor.get_device()).synchronize();
  }
  return on_host(tensor);
}

void compute(const OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  Stack arguments = torch::jit::pop(*stack, schema.arguments().size());
  std::vector<Tensor> tensors = tensors_in(arguments);
  auto first = std::ranges::find_if(tensors, &Tensor::is_cuda);
  auto device_index = schema.argumentIndexWithName("device");
  c10::cuda::CUDAGuard guard(first != tensors.end() ? first->device()
                                                    : arguments[*device_index].toDevice());
  if (device_index) arguments[*device_index] = at::Device(at::kCPU);
  auto stream = c10::cuda::getCurrentCUDAStream();
  C10_CUDA_CHECK(cudaGetLastError());

  auto generator_index = schema.argumentIndexWithName("generator");
  uint64_t seed = generator_index ? draw_seed(arguments[*generator_index], stream.device()) : 0;
  Call real{op, seed}, rehearsal{op, seed};
  for (size_t i = 0; i < arguments.size(); i++)
    real.arguments.push_back(
        map(arguments[i], [&](auto& t) { return for_kernel(t, op, i, stream.device()); }));
  auto rehearse = [&] {
    for (auto& argument : arguments) rehearsal.arguments.push_back(map(argument, for_rehearsal));
    if (schema.name() != "aten::_assert_async") rehearsal.run();
  };

  bool waits = needs_values(op, arguments), is_queued = !waits && !emulator::is_idle(stream);
  if (is_queued) try {
    rehearse();
  } catch (const std::exception&) {  // zeros may be bad values, so only the real call can tell
    rehearsal.arguments.clear();
    is_queued = false, waits = true;
  }
  if (waits) stream.synchronize();
  if (!is_queued) try {
    real.run();
  } catch (const std::exception&) {
    rehearse();  // throws if the arguments are wrong, whatever their values are
    is_queued = true;
  }

  // Give memory of the device to each new result, and to each argument that the kernel has resized.
  const Call& shapes = is_queued ? rehearsal : real;
  std::vector<Tensor> targets, after = tensors_in(shapes.arguments);
  for (size_t i = 0; i < shapes.results.size(); i++) {
    auto* alias = schema.returns()[i].alias_info();
    auto same = std::ranges::find_if(schema.arguments(), [&](auto& argument) {
      return alias && argument.alias_info() && *argument.alias_info() == *alias;
    });
    stack->push_back(alias ? arguments[same - schema.arguments().begin()]
                           : map(shapes.results[i], [&](auto& result) {
      Tensor output = at::empty_like(result, result.options().device(stream.device()));
      targets.push_back(on_host(output));
      return output;
    }));
  }
  std::vector<size_t> resized;
  for (size_t i = 0; i < tensors.size(); i++) {
    if (tensors[i].sizes() == after[i].sizes()) continue;
    tensors[i].resize_(after[i].sizes()).as_strided_(after[i].sizes(), after[i].strides());
    targets.push_back(on_host(tensors[i]));
    resized.push_back(i);
  }
  auto finish = [=]() mutable {
    if (is_queued && !real.run_on_device()) return;
    PlainDispatch plain;
    auto target = targets.begin();
    for (auto& output : real.outputs(resized)) (target++)->copy_(output);
  };
  if (is_queued) C10_CUDA_CHECK(emulator::enqueue(stream, finish));
  else finish();
}

bool is_hollow(const Tensor& tensor) { return emulator::is_hollow(tensor.storage().nbytes()); }

// Returns the results of an operator as meta tensors. They are cached, because Python computes them.
const Stack& shapes_of(const OperatorHandle& op, Stack values) {
  thread_local auto& known = *new std::map<std::string, Stack>;
  std::ostringstream key;
  key << op.operator_name();
  for (auto& value : values) {
    auto tensors = tensors_in({value});
    for (auto& tensor : tensors) key << tensor.sizes() << tensor.strides() << tensor.dtype();
    if (tensors.empty() && !value.isDouble()) key << value << ",";
  }
  if (auto found = known.find(key.str()); found != known.end()) return found->second;
  PlainDispatch plain;
  for (auto& value : values)
    value = map(value, [](auto& t) -> Tensor {
      if (t.is_cpu()) return t;
      return at::detail::empty_strided_meta(t.sizes(), t.strides(), t.scalar_type());
    });
  op.callBoxed(&values);
  return known[key.str()] = values;
}

// Takes the place of a kernel with a hollow tensor. Its results are zeros, and what it would only
// update stays as it is.
void skip(const OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  Stack arguments = torch::jit::pop(*stack, schema.arguments().size());
  if (schema.name() == "aten::equal") return stack->push_back(true);
  auto stream = c10::cuda::getCurrentCUDAStream();
  auto zeroed = [&](const Tensor& tensor) {
    if (is_hollow(tensor)) return tensor;
    auto work = [target = on_host(tensor)] { PlainDispatch(), target.zero_(); };
    if (emulator::is_idle(stream)) work();
    else emulator::enqueue(stream, work);
    return tensor;
  };
  for (size_t i = 0; i < schema.returns().size(); i++) {
    auto* alias = schema.returns()[i].alias_info();
    auto same = std::ranges::find_if(schema.arguments(), [&](auto& argument) {
      return alias && argument.alias_info() && *argument.alias_info() == *alias;
    });
    stack->push_back(alias ? arguments[same - schema.arguments().begin()]
                           : map(shapes_of(op, arguments)[i], [&](auto& result) {
      return zeroed(at::empty_like(result, result.options().device(stream.device())));
    }));
    if (!alias || !(same->is_out() || schema.name() == "aten::copy_")) continue;
    Tensor out = stack->back().toTensor();
    zeroed(out.numel() ? out : out.resize_(shapes_of(op, arguments)[i].toTensor().sizes()));
  }
}

size_t bytes_in(const IValue& value) {
  size_t sum = 0;
  for (auto& tensor : tensors_in({value}))
    if (tensor.is_cuda()) sum += std::min(tensor.nbytes(), tensor.storage().nbytes());
  return sum;
}

// Returns how many kernels a real GPU needs. One takes about 100 tensors of a list. The operators
// "_foreach_" take them one by one, unless they are dense and have the same type.
size_t num_launches(const std::string& name, const std::vector<Tensor>& list) {
  bool is_slow = name.starts_with("aten::_foreach_") && std::ranges::any_of(list, [&](auto& t) {
    return t.dtype() != list[0].dtype() || !t.is_non_overlapping_and_dense();
  });
  return is_slow ? list.size() : 1 + list.size() / 100;
}

// Runs an operator, and tells the clock how many bytes it reads and writes.
void charged(const OperatorHandle& op, Stack* stack, void run(const OperatorHandle&, Stack*)) {
  thread_local bool is_nested;
  if (is_nested) return run(op, stack);
  static const auto& products = *new std::set<std::string>{
      "aten::mm", "aten::addmm", "aten::bmm", "aten::_slow_conv2d_forward",
      "aten::convolution_backward"};
  const auto& schema = op.schema();
  const std::string& name = schema.name();
  size_t first = stack->size() - schema.arguments().size(), num_listed = 0, num_bytes = 0, count = 1;
  for (size_t i = first; i < stack->size(); i++)
    if ((*stack)[i].isTensorList()) num_listed += (*stack)[i].toListRef().size();
  emulator::Untimed untimed(num_listed * emulator::LISTED_NS);
  if (emulator::is_timed()) {
    if (num_listed) count = num_launches(name, tensors_in({(*stack)[first]}));
    for (size_t i = first; auto& argument : schema.arguments()) {
      bool is_updated = is_written(argument) && !argument.is_out() && !name.ends_with("copy_");
      num_bytes += (1 + is_updated) * bytes_in((*stack)[i++]);
    }
  }
  struct Nesting {
    ~Nesting() { is_nested = false; }
  } nesting;
  is_nested = true;
  run(op, stack);
  if (emulator::is_timed())
    for (size_t i = first; auto& result : schema.returns())
      num_bytes += !result.alias_info() * bytes_in((*stack)[i++]);
  for (size_t i = 0; i < count; i++)
    emulator::charge(c10::cuda::getCurrentCUDAStream(),
                     {emulator::KERNELS, num_bytes / count, products.contains(name)});
}

void kernel(const OperatorHandle& op, Stack* stack) {
  charged(op, stack, [](auto& op, auto* stack) {
    auto arguments = torch::jit::last(*stack, op.schema().arguments().size());
    bool skips = emulator::is_hollow(-1) && std::ranges::any_of(tensors_in(arguments.vec()), is_hollow);
    if (skips && needs_values(op, arguments.vec())) c10::cuda::getCurrentCUDAStream().synchronize();
    (skips ? skip : compute)(op, stack);
  });
}

// Between the host and a device, torch's own code makes the copy, with cudaMemcpyAsync.
void copy(const OperatorHandle& op, Stack* stack) {
  auto arguments = torch::jit::last(*stack, 3);
  Tensor to = arguments[0].toTensor(), from = arguments[1].toTensor();
  if (to.is_cuda() && from.is_cuda()) return kernel(op, stack);
  at::native::copy_(to, from, arguments[2].toBool());
  torch::jit::drop(*stack, 2);
}

// The CPU kernel of an operator on lists is a loop over ordinary operators, which return to us.
void loop(const OperatorHandle& op, Stack* stack) {
  charged(op, stack, [](auto& op, auto* stack) {
    op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
  });
}

// The CPU kernel would draw from the generator of the CPU.
std::tuple<Tensor, Tensor> dropout(const Tensor& input, double p, std::optional<bool> train) {
  double kept = train.value_or(true) ? 1 - p : 1;
  Tensor mask = at::empty_like(input, input.options().dtype(at::kBool)).bernoulli_(kept);
  return {input.mul(mask).mul_(kept ? 1 / kept : 0), mask};
}

// On a GPU, torch would let the kernel convert half to float, which the CPU kernel cannot do.
template <auto Kernel>
Tensor softmax(const Tensor& input, int64_t dim, std::optional<at::ScalarType> dtype) {
  return Kernel(input.to(dtype.value_or(input.scalar_type())), dim, false);
}
}  // namespace

extern "C" void replace_kernels() {
  struct : c10::WarningHandler {
    void process(const c10::Warning&) override {}
  } silence;  // torch warns of each kernel that is replaced
  c10::WarningUtils::WarningHandlerGuard guard(&silence);
  using torch::CppFunction, torch::Library;
  auto& library = *new Library(Library::IMPL, "aten", std::nullopt, __FILE__, __LINE__);
  auto replace = [&](std::string name, auto function, DispatchKey key = DispatchKey::CUDA) {
    library.impl(name.c_str(), torch::dispatch(key, std::move(function)));
  };
  // These operators, and all views, launch no kernel.
  const std::set<std::string> kept = {
      "empty", "empty_strided", "resize_", "set_", "is_set_to", "record_stream",
      "_local_scalar_dense", "_efficientzerotensor", "_fused_sdp_choice"};
  for (auto& id : c10::Dispatcher::singleton().getAllOpNames()) {
    auto op = c10::Dispatcher::singleton().findSchema(id);
    if (id.getNamespace() != "aten" || !op || !op->hasKernelForDispatchKey(DispatchKey::CUDA))
      continue;
    std::string name = id.name.substr(strlen("aten::"));
    auto& returns = op->schema().returns();
    bool is_view = !returns.empty() && returns[0].alias_info() && !is_written(returns[0]);
    if (name.starts_with("_foreach_") || name == "_chunk_cat" || name == "split_with_sizes_copy")
      replace(toString(id), CppFunction::makeFromBoxedFunction<loop>());
    else if (!is_view && !kept.contains(name))
      replace(toString(id), CppFunction::makeFromBoxedFunction<kernel>());
  }
  replace("copy_", CppFunction::makeFromBoxedFunction<copy>());
  replace("native_dropout", dropout);
  for (auto key : {DispatchKey::CUDA, DispatchKey::AutogradCUDA}) {
    replace("softmax.int", softmax<at::_softmax>, key);
    replace("log_softmax.int", softmax<at::_log_softmax>, key);
  }
}
