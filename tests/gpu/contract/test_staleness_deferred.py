from tests.contract.test_staleness_deferred import *  # noqa: F403
