// Computes `sums_of` in fingerprint.py for many tensors in one pass; see sums.py.
//
// A block is one warp, and reads ROWS rows of one tensor. Each lane keeps the sums of its columns in
// registers. The result begins with zeros. Integers have the same sum in any order.
typedef unsigned long long Word;
constexpr int WIDTH = 1021, ROWS = 32, LANES = 32, COLUMNS = (WIDTH + LANES - 1) / LANES;

// One tensor, whose address is a multiple of 8. `start` and `end` count the words of the result.
// The bytes after the last whole word of the tensor go to `end`.
struct Task {
  Word address, num_bytes, start, end, first_block;
};

// Adds one of `count` words to the sums of these words.
__device__ inline void add_word(Word* sums, Word count, Word index, Word value) {
  for (; count >= 2 * WIDTH; count /= WIDTH, index /= WIDTH) {
    if (index / WIDTH == count / WIDTH) {  // it follows the last whole row
      index = WIDTH + index % WIDTH;
      break;
    }
    atomicAdd(sums + index % WIDTH, value);
    sums += WIDTH + count % WIDTH;
  }
  atomicAdd(sums + index, value);
}

extern "C" __global__ void add_up(const Task* tasks, Word num_tasks, Word* result) {
  while (num_tasks > 1) {  // finds the task of this block
    Word half = num_tasks / 2;
    if (__ldg(&tasks[half].first_block) <= blockIdx.x) tasks += half;
    num_tasks -= half;
  }
  const Word* words = (const Word*)__ldg(&tasks->address);
  Word* sums = result + __ldg(&tasks->start);
  const Word num_bytes = __ldg(&tasks->num_bytes), count = num_bytes / 8;
  const Word num_rows = count < 2 * WIDTH ? 0 : count / WIDTH;
  const Word first_row = (blockIdx.x - __ldg(&tasks->first_block)) * ROWS;
  const int lane = threadIdx.x % LANES;

  if (first_row == 0) {
    for (Word i = num_rows * WIDTH + lane; i < count; i += LANES)
      add_word(sums, count, i, __ldg(words + i));
    if (lane < num_bytes % 8) {
      Word byte = __ldg((const unsigned char*)(words + count) + lane);
      atomicAdd(result + __ldg(&tasks->end), byte << 8 * lane);
    }
  }
  if (first_row >= num_rows) return;

  Word columns[COLUMNS] = {};
  for (Word row = first_row; row < first_row + ROWS && row < num_rows; row++) {
    Word sum = 0;
#pragma unroll
    for (int i = 0; i < COLUMNS; i++) {
      Word word = i * LANES + lane < WIDTH ? __ldg(words + row * WIDTH + lane + i * LANES) : 0;
      columns[i] += word;
      sum += word;
    }
    for (int distance = LANES / 2; distance; distance /= 2)
      sum += __shfl_down_sync(0xffffffff, sum, distance);
    if (lane == 0) add_word(sums + WIDTH + count % WIDTH, num_rows, row, sum);
  }
#pragma unroll
  for (int i = 0; i < COLUMNS; i++)
    if (i * LANES + lane < WIDTH) atomicAdd(sums + i * LANES + lane, columns[i]);
}
