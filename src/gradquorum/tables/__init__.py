"""Parameter tables, which one process updates and the workers read."""

from gradquorum.tables.shared import ConsistentTable, SharedTable, shared_table

# Pickles from release 0.1.0 refer to these two functions by this module's path.
from gradquorum.tables.shared import _attach_consistent as _attach_consistent
from gradquorum.tables.shared import _attach_table as _attach_table

__all__ = ["ConsistentTable", "SharedTable", "shared_table"]
