from tests.contract.test_weights import *  # noqa: F403
