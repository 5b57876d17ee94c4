import pytest

from tests.contract.test_input_edge_cases import *  # noqa: F403

# These take minutes in the interpreter. So the first is left out, and the second runs only on a real GPU.
del test_applies_with_overlap_merge_each_row_a_bounded_number_of_times  # noqa: F821
pytest.mark.cuda(test_applies_with_little_overlap_trigger_no_merge_or_compaction)  # noqa: F405
