from tests.contract.test_metrics import *  # noqa: F403

# `Parameters` need the host.
del test_update_has_the_metrics_and_the_norm_before_clipping  # noqa: F821
