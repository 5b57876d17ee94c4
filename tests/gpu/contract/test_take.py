from tests.contract.test_take import *  # noqa: F403
