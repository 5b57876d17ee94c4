from tests.contract.test_input_edge_cases import *  # noqa: F403

# This takes minutes in the interpreter.
del test_applies_with_overlap_merge_each_row_a_bounded_number_of_times  # noqa: F821
