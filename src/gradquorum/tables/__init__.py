"""Parameters that workers read and a chief updates."""

from gradquorum.tables.shared import ConsistentTable, SharedTable, shared_table
from gradquorum.tables.shared import _attach_consistent as _attach_consistent  # named by pickles of release 0.1.0
from gradquorum.tables.shared import _attach_table as _attach_table

__all__ = ["ConsistentTable", "SharedTable", "shared_table"]
