from tests.contract.test_groups import *  # noqa: F403
