from tests.contract.test_round_contents import *  # noqa: F403

# These take minutes in the interpreter. `test_same_bits.py` has shorter versions.
del test_order_worker_is_bitwise_identical_for_every_arrival_order  # noqa: F821
del test_compaction_leaves_the_result_bitwise_identical  # noqa: F821
del test_compaction_of_2000_weighted_gradients_is_bitwise_identical  # noqa: F821

# These are about the host's threads.
del test_result_is_bitwise_identical_for_every_number_of_threads  # noqa: F821
del test_subnormals_are_kept_when_flush_to_zero_is_enabled  # noqa: F821
