from tests.contract.test_apply_checks import *  # noqa: F403
