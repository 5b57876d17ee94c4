"""
The native engine of gradquorum: arithmetic on gradients, and nothing else.
"""



def end_calls() -> None:
    """
    Wait for the calls of other threads; those that come later keep the GIL. To be called when the program ends.
    """

def enter_float_modes() -> int:
    """
    Have this thread keep subnormal numbers, whatever another library has set; return what that was.
    """

def leave_float_modes(before: int) -> None:
    """Set what `enter_float_modes` has returned."""

def adopt_openmp() -> bool:
    """
    Have the main thread's work run on OpenMP's threads while they spin; return whether there is such a runtime.
    """

def end_openmp_team() -> None:
    """End OpenMP's threads if our work has run on them. For before a fork."""

class TensorMemory:
    """The memory of a framework's tensor, by the buffer protocol."""

def coo_memory(indices: object, values: object, format: str) -> tuple[TensorMemory, TensorMemory] | None:
    """
    Return the memory of ids `[1, n]`, as `[n]`, and of values `[n, *row]` of that format; None unless both are contiguous in this machine's memory, and their framework has DLPack's exchange interface in C.
    """

def coo_tensors(type: object, indices: object, values: object) -> tuple[object, object] | None:
    """
    Return ids `[n]`, as `[1, n]`, and values `[n, *row]` of floats as tensors of that type on their memory; None where that takes a closer look.
    """

class SparseBlock:
    """One sparse gradient, or the merged prefix of a log. Immutable."""

    @property
    def num_bytes(self) -> int: ...

    @property
    def lent(self) -> bool: ...

    @property
    def finite(self) -> bool: ...

    @property
    def packed_bytes(self) -> int:
        """What `pack` takes."""

    def __len__(self) -> int: ...

class SparseReducer:
    """The arithmetic of one sparse member."""

    def __init__(self, dtype: str, accumulate_dtype: str, reduction_type: str, num_threads: int) -> None: ...

    def block(self, indices: object, values: object, weight: float, lend: bool, check_finite: bool) -> SparseBlock: ...

    def plain_block(self, indices: object | None, values: object | None, row_shape: object, num_table_rows: int, weight: float, lend: bool, check_finite: bool) -> SparseBlock | None:
        """
        Return None for whatever `block` would refuse, and for anything else that needs a second look.
        """

    def packed_block(self, memory: object, num_rows: int, row_shape: object, num_table_rows: int, weight: float, lend: bool, check_finite: bool) -> SparseBlock | None:
        """
        Return what `plain_block` returns for the ids and values that lie in memory as `pack` writes them.
        """

    def pack(self, block: SparseBlock, memory: object) -> None:
        """
        Write ids and values to writable memory: the ids, then the values at the next multiple of 64 bytes.
        """

    def merge(self, blocks: object, row_shape: object, num_gradients: int) -> tuple[object, object, object]: ...

    def consume(self, blocks: object, row_shape: object, num_gradients: int, results: list) -> None:
        """
        Append what `merge` returns, without the number of rows, to a list in the same call. Then the values of the blocks are lost, but for lent ones.
        """

    def compact(self, blocks: object) -> SparseBlock: ...

    def export_block(self, block: SparseBlock) -> tuple:
        """
        Return rows, width, whether they are sums, the weight, and copies of ids, values and counts (None for one gradient).
        """

    def import_block(self, indices: object, rows: object, summed: bool, counts: object | None, weight: float, num_gradients: int) -> SparseBlock:
        """
        Return a block of what `export_block` of this or another engine has returned.
        """

    def distinct_bytes(self, blocks: object) -> int: ...

def split(indices: object, values: object, num_parts: int, bounds: object | None) -> list:
    """
    Return for each part its number of rows, and memory in which they lie as `pack` writes them.
    """

class DenseBlock:
    """One dense gradient, or the running sum of several. Immutable."""

    @property
    def num_bytes(self) -> int: ...

    @property
    def lent(self) -> bool: ...

    @property
    def finite(self) -> bool: ...

class DenseReducer:
    """The arithmetic of one dense member."""

    def __init__(self, dtype: str, accumulate_dtype: str, reduction_type: str, num_threads: int) -> None: ...

    def block(self, value: object | None, weight: float, lend: bool, check_finite: bool) -> DenseBlock: ...

    def merge(self, blocks: object, shape: object, num_gradients: int) -> object: ...

    def compact(self, blocks: object) -> DenseBlock: ...

    def export_block(self, block: DenseBlock) -> tuple:
        """
        Return the elements, whether they are sums, the weight, whether it is compacted, how many carried it, and a copy of the values.
        """

    def import_block(self, total: object | None, summed: bool, weight: float, compacted: bool, count: int) -> DenseBlock:
        """
        Return a block of what `export_block` of this or another engine has returned.
        """

    def distinct_bytes(self, blocks: object) -> int: ...

def update_rows(rule: str, lr: float, eps: float, keep: float, rate1: float, rate2: float, table: object, state: tuple, indices: object | None, values: object, num_threads: int) -> None:
    """
    Step the rows of the ids, or with None all rows, and their state, in place.
    """

def gather_rows(table: object, indices: object, num_threads: int) -> object:
    """Return a copy of the rows of the ids."""

def group_ids(indices: object) -> tuple:
    """
    Return the distinct ids, the place of each id among them, the order that sorts the ids, and the bounds of its runs.
    """

def sum_bags(table: object, indices: object, bounds: object, weights: object | None, num_threads: int) -> object:
    """Return for each bag the sum of the rows of its ids."""

def merge_rows(indices: object, rows: object, num_threads: int) -> tuple:
    """Return the distinct ids, and the sum of each one's rows."""

def step_adam(step: tuple, table: tuple, indices: object | None, values: object, num_threads: int) -> None:
    """Step all rows by dense Adam, in place."""

def defer_adams(tasks: tuple, num_threads: int) -> list:
    """
    For each table, step the rows of the ids and let the others wait. Return for each whether that was done.
    """

def catch_up(table: tuple, last: object, plans: object, num_threads: int) -> None:
    """Bring all rows up to date."""

def catch_up_some(table: tuple, last: object, plans: object, indices: object) -> None:
    """Bring the rows of the ids up to date."""

def current_rows(table: tuple, last: object, plans: object, indices: object, num_threads: int) -> object:
    """Return the rows of the ids as they would be after catch_up."""

def find_keys(cells: object, salt: int, entries: object, indices: object, oldest: int) -> tuple:
    """
    Return the entry and the place of each id in the index of a keyed table.
    """

def add_keys(cells: object, salt: int, indices: object, numbers: object) -> None:
    """Give ids that have no cell yet one each."""

def draw_uniform(key: int, low: float, span: float, indices: object, table: object, slots: object) -> None:
    """Draw the rows of ids into slots of a table."""

def fence() -> None:
    """
    Have other processors see this thread's reads and writes so far before any later one.
    """

def trim_memory(from_bytes: int = 0) -> int:
    """
    Give the memory kept for reuse back to the system, pieces from that size on; return how many bytes that were.
    """

def set_memory_cap(cap_bytes: int) -> None:
    """Set the most bytes kept for reuse."""

def memory_stats() -> dict:
    """Return what the memory pool keeps and what is in use."""
