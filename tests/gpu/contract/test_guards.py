from tests.contract.test_guards import *  # noqa: F403
