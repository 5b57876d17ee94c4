"""
The C++ kernels of gradquorum, which sum gradients and read and update embedding tables.
"""



def end_calls() -> None:
    """
    Wait for all native calls that have released the GIL, and make later calls keep the GIL. Call this at exit: a daemon thread that reacquires the GIL during shutdown would abort the process.
    """

def enter_float_modes() -> int:
    """
    Set this thread's floating-point modes to the defaults, which keep subnormal numbers. Return the previous modes.
    """

def flushing_float_modes(modes: int) -> int:
    """
    Return floating-point modes like the given ones, in which subnormal numbers count as zero.
    """

def leave_float_modes(before: int) -> None:
    """Restore the floating-point modes that `enter_float_modes` returned."""

def adopt_openmp() -> bool:
    """
    Let the main thread's parallel jobs use PyTorch's OpenMP threads. Return whether an OpenMP runtime was found.
    """

def end_openmp_team() -> None:
    """
    Shut down OpenMP's threads if this module has used them. Call this before a fork, or OpenMP would hang in the child.
    """

class TensorMemory:
    """
    A zero-copy view of a framework's tensor, exposed through the buffer protocol.
    """

def coo_memory(indices: object, values: object, format: str) -> tuple[TensorMemory, TensorMemory] | None:
    """
    Return zero-copy views of a COO tensor's indices `[1, n]` and values `[n, *row]`. The view of the indices has the shape `[n]`. Return None unless both are contiguous CPU tensors that support DLPack's C exchange API, and the values have the buffer format `format`.
    """

def coo_tensors(type: object, indices: object, values: object) -> tuple[object, object] | None:
    """
    Wrap int64 indices `[n]` and float values `[n, *row]` in tensors of the class `type`, without a copy. The tensor of indices has the shape `[1, n]`. Return None if the class or an array is unsupported.
    """

class SparseBlock:
    """
    The sorted, unique ids and the rows of one sparse gradient, or of the sum of several. Immutable.
    """

    @property
    def num_bytes(self) -> int: ...

    @property
    def is_zero_copy(self) -> bool: ...

    @property
    def finite(self) -> bool: ...

    @property
    def packed_bytes(self) -> int:
        """The size in bytes of the buffer that `SparseReducer.pack` needs."""

    def __len__(self) -> int: ...

class SparseReducer:
    """
    Converts the gradients of one sparse parameter to `SparseBlock` objects, and sums them.
    """

    def __init__(self, dtype: str, accumulate_dtype: str, reduction_type: str, num_threads: int) -> None: ...

    def block(self, indices: object, values: object, weight: float, zero_copy: bool, check_finite: bool) -> SparseBlock: ...

    def plain_block(self, indices: object | None, values: object | None, row_shape: object, num_table_rows: int, weight: float, zero_copy: bool, check_finite: bool) -> SparseBlock | None:
        """
        Build a block from arguments that Python has not validated. This is the fast path of `block`. Return None if the arguments are invalid or need a conversion, or if the gradient is empty.
        """

    def packed_block(self, memory: object, num_rows: int, row_shape: object, num_table_rows: int, weight: float, zero_copy: bool, check_finite: bool) -> SparseBlock | None:
        """
        Build a block as `plain_block` does, from a buffer in the layout that `pack` writes.
        """

    def pack(self, block: SparseBlock, memory: object) -> None:
        """
        Write a block to a buffer: first its ids, then its values at the next multiple of 64 bytes.
        """

    def merge(self, blocks: object, row_shape: object, num_gradients: int) -> tuple[object, object, object]: ...

    def consume(self, blocks: object, row_shape: object, num_gradients: int, results: list) -> None:
        """
        Merge blocks as `merge` does, and append the buffers of the ids, values and counts to `results` as one tuple. This may free the blocks' values, unless they are zero-copy, so do not use the blocks again.
        """

    def compact(self, blocks: object) -> SparseBlock: ...

    def export_block(self, block: SparseBlock) -> tuple:
        """
        Return `(num_rows, width, summed, weight, ids, values, counts)`. The last three are copies. `summed` is true if the values are in an accumulation dtype that differs from the gradient's dtype. `counts` is None unless the block is compacted.
        """

    def import_block(self, indices: object, rows: object, summed: bool, counts: object | None, weight: float, num_gradients: int) -> SparseBlock:
        """
        Rebuild a block from the fields that `export_block` returned, in C++ or in NumPy.
        """

    def distinct_bytes(self, blocks: object) -> int: ...

def split(indices: object, values: object, num_parts: int, bounds: object | None) -> list:
    """
    Split a gradient by id: into ranges if `bounds` is given, and otherwise by hash. Return `(num_rows, buffer)` for each part, with the buffer in the layout that `SparseReducer.pack` writes.
    """

class DenseBlock:
    """One dense gradient, or the sum of several. Immutable."""

    @property
    def num_bytes(self) -> int: ...

    @property
    def is_zero_copy(self) -> bool: ...

    @property
    def finite(self) -> bool: ...

class DenseReducer:
    """
    Converts the gradients of one dense parameter to `DenseBlock` objects, and sums them.
    """

    def __init__(self, dtype: str, accumulate_dtype: str, reduction_type: str, num_threads: int) -> None: ...

    def block(self, value: object | None, weight: float, zero_copy: bool, check_finite: bool) -> DenseBlock: ...

    def merge(self, blocks: object, shape: object, num_gradients: int) -> object: ...

    def compact(self, blocks: object) -> DenseBlock: ...

    def export_block(self, block: DenseBlock) -> tuple:
        """
        Return `(num_elements, summed, weight, compacted, count, values)`. `values` is a copy. `summed` is true if the values are in an accumulation dtype that differs from the gradient's dtype. `count` is the number of gradients that contributed values.
        """

    def import_block(self, total: object | None, summed: bool, weight: float, compacted: bool, count: int) -> DenseBlock:
        """
        Rebuild a block from the fields that `export_block` returned, in C++ or in NumPy.
        """

    def distinct_bytes(self, blocks: object) -> int: ...

def update_rows(rule: str, lr: float, eps: float, keep: float, rate1: float, rate2: float, table: object, state: tuple, indices: object | None, values: object, num_threads: int) -> None:
    """
    Apply an optimizer step in place to the rows at `indices` and to their state. If `indices` is None, update all rows.
    """

class UpdateBatch:
    """Runs `update_rows` on many of a framework's tensors at once."""

    def __init__(self) -> None: ...

    def add(self, table: object, state: list, indices: object | None, values: object) -> bool:
        """
        Validate and add a table. Return False if a tensor is unsupported, or an id is outside the table.
        """

    def run(self, updates: list, num_threads: int) -> None:
        """Apply one `RowUpdate` to each table, and empty the batch."""

def gather_rows(table: object, indices: object, num_threads: int) -> object:
    """Return a copy of the table's rows at `indices`."""

def group_ids(indices: object) -> tuple:
    """
    Group equal ids. Return the distinct ids in ascending order, each input id's index among them, the permutation that sorts the input, and the boundaries of the groups in that permutation.
    """

def sum_bags(table: object, indices: object, bounds: object, weights: object | None, num_threads: int) -> object:
    """
    Return the sum of each bag's rows, as `EmbeddingBag` does. Bag `i` is `indices[bounds[i]:bounds[i + 1]]`.
    """

def merge_rows(indices: object, rows: object, num_threads: int) -> tuple:
    """
    Return the distinct ids in ascending order, and the sum of each id's rows.
    """

def step_adam(step: tuple, table: tuple, indices: object | None, values: object, num_threads: int) -> None:
    """
    Apply a dense Adam step to all rows, in place. If `indices` is given, the other rows get a zero gradient.
    """

class AdamBatch:
    """Runs `step_adam` on many of a framework's tensors at once."""

    def __init__(self) -> None: ...

    def add(self, weight: object, mean: object, square: object, values: object, count: object) -> bool:
        """Validate and add a parameter. Return False if a tensor is unsupported."""

    def count_steps(self) -> list:
        """Increment each parameter's `count`, and return the new counts."""

    def run(self, steps: list, num_threads: int) -> None:
        """Apply one `AdamStep` to each parameter, and empty the batch."""

def defer_adam_many(tasks: tuple, num_threads: int) -> list:
    """
    Apply an Adam step to the rows that each table's gradient touches, and defer the step for the other rows. Return a bool for each table, which is false if the step could not be deferred and was not applied.
    """

def flush_deferred(table: tuple, last: object, plans: object, num_threads: int) -> None:
    """Bring all rows up to date by applying their deferred Adam steps."""

def flush_deferred_rows(table: tuple, last: object, plans: object, indices: object) -> None:
    """
    Bring the rows at `indices` up to date by applying their deferred Adam steps.
    """

def current_rows(table: tuple, last: object, plans: object, indices: object, num_threads: int) -> object:
    """
    Return copies of the rows at `indices` with their deferred Adam steps applied. The table is unchanged.
    """

def find_keys(cells: object, salt: int, entries: object, indices: object, oldest: int) -> tuple:
    """
    Look up ids in the hash index of a keyed table, and return two arrays. The first holds each id's entry number, or -1 if the id is missing. The second holds each id's row number in the table, or a value <= 0 if the id has no row or was last updated before `oldest`.
    """

def add_keys(cells: object, salt: int, indices: object, numbers: object) -> None:
    """
    Insert new ids into the hash index of a keyed table. `numbers` holds their entry numbers.
    """

def draw_uniform(key: int, low: float, span: float, indices: object, table: object, slots: object) -> None:
    """
    Fill the table's rows at `slots` with uniform random values between `low` and `low + span`. Each value depends only on `key`, the row's id in `indices`, and the column.
    """

def fence() -> None:
    """
    Issue a full memory fence: other threads see this thread's earlier reads and writes before its later ones.
    """

def define_keras_operations() -> str:
    """
    Define the operations PREFIX_DTYPE_NAME in the loaded TensorFlow, unless they exist, and return the prefix. Raise RuntimeError if TensorFlow lacks a function.
    """

def num_keras_updates(key: int) -> int:
    """
    Return how often those operations have been called to update weights, with this key.
    """

def define_session_kernel(name: str, definition: bytes, explain: object) -> None:
    """
    Register a kernel in the loaded TensorFlow, for a serialized `KernelDef` without null bytes. `explain` words the error of an invalid gradient. Raise RuntimeError if TensorFlow lacks a function.
    """

def expose_gate(key: int) -> None:
    """
    Record that the program has the handle of an accumulator's gate, and so may set its step unseen.
    """

def count_tickets(key: int) -> tuple[int, int]:
    """
    Return how many gradients an accumulator holds in all sessions, and how many of its takes wait.
    """

def hash_references(containers: list) -> int:
    """
    Return a hash of the addresses of the objects that the containers hold, in order.
    """

def trim_memory(min_bytes: int = 0) -> int:
    """
    Free the cached buffers of at least `min_bytes` bytes each. Return the number of bytes freed.
    """

def set_memory_cap(cap_bytes: int) -> None:
    """
    Set the maximum number of bytes that are cached for reuse, and free any excess.
    """

def memory_stats() -> dict:
    """
    Return the allocator's statistics: the bytes cached, the bytes and buffers in use, and the cache's limit.
    """
