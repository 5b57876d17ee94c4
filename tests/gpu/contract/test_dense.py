from tests.contract.test_dense import *  # noqa: F403
