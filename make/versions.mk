# Tests on old and new versions of Python and the frameworks.

.PHONY: test-newest soak-newest test-latest test-extras test-oldest test-lower-bounds
.PHONY: test-estimator soak-estimator soak-keras-oldest soak-keras-stock

# --- The newest Python and frameworks ---------------------------------------------------------------------------------

test-newest: $(NEWEST)/.group-test
	$(call run_tests,$(NEWEST)/bin/python,--tier ci --require-all tests/race tests/contract/test_signals_and_finalizers.py \
	  tests/pool -m "not ray and not frameworks and not reference")
	$(PASSED)

soak-newest: $(NEWEST)/.group-test $(NEWEST)/.group-build
	$(call run_tests,$(NEWEST)/bin/python,--require-all $(PLAIN_TESTS))

test-latest: $(LATEST)/.frameworks
	@$(LATEST)/bin/python -m tests.latest
	$(call run_tests,$(LATEST)/bin/python,--tier long --require-all $(FRAMEWORK_TESTS),$(CONFINED))
	$(LATEST)/bin/python $(PYTEST) --tier long --require-all $(RAY_TESTS) $(PYTEST_ARGS)
	$(PASSED)

# --- The extras, as users install them --------------------------------------------------------------------------------

# Each framework supports both of these Pythons. EXTRAS=keras checks one extra.
EXTRAS ?= keras tensorflow jax ray torch
test-extras: $(MAIN)/.package $(call if_from_conda,$(OLDEST_PYTHON))
	$(MAIN)/bin/python -m tests.install.extras $(EXTRAS) --pythons $(OLDEST_PYTHON) $(MAIN)/bin/python
	$(PASSED)

# --- The oldest PyTorch and Ray ---------------------------------------------------------------------------------------

# Tests of features that this PyTorch lacks are skipped, and listed.
OLDEST_TESTS ?= tests/torch
test-oldest: $(OLDEST)/.frameworks
	$(call run_tests,$(OLDEST)/bin/python,--tier long -rfEs $(OLDEST_TESTS),$(CONFINED))
	$(PASSED)

# --- The oldest Keras, and a TensorFlow that cannot run our native kernels --------------------------------------------

soak-keras-oldest: .venv-keras-oldest/.group-keras-oldest
soak-keras-stock: .venv-keras-stock/.group-keras-stock
soak-keras-oldest soak-keras-stock: soak-%:
	$(call run_tests,.venv-$*/bin/python,--tier long -rfEs tests/keras)

# --- TensorFlow 2.15, and the lower bounds of our dependencies --------------------------------------------------------

# These tests are about threads, signals, processes and our own tools, which no version of NumPy or another dependency affects.
SAME_ON_LOWER_BOUNDS := $(addprefix tests/,benchmarks race soak stress systems typing test_interpreters.py test_latest.py test_tiers.py) \
                        $(call test_files,install,native_module windows_advice) \
                        $(call test_files,core,available_memory commits gil held_signals helper_threads many_workers) \
                        $(call test_files,contract,close delivery fork futures logging quorum_order shared_name \
                          signals_and_finalizers sync_replicas_endings sync_replicas_workers) \
                        $(call test_files,targets/server,address apply_order budgets chaos closing crashes dead_clients \
                          dead_servers forks reentrancy)

# CI runs these on the lower bounds, and soak-estimator runs the rest. They cover what we ask of each dependency: NumPy's and
# ml_dtypes' conversions and arithmetic, msgspec's messages, cloudpickle, xxhash, click, rich and Prometheus.
LOWER_BOUND_TESTS := $(call test_files,api,string_ids) $(call test_files,cli,demo doctor top) \
                     $(call test_files,contract,argument_types checkpoint_files conversions input_edge_cases keyed \
                       numerical_edge_cases round_contents) \
                     $(call test_files,core,array_files control norms numpy_versions row_updates specs) \
                     $(call test_files,pool,program) $(call test_files,tables,checkpoints initializers optimizers) \
                     $(call test_files,targets/server,messages metrics) $(call test_files,targets/ray/direct,frames offers) \
                     tests/released/test_formats.py

# test-estimator runs the same tests on Python 3.11.
test-lower-bounds: $(OLDEST)/.lower-bounds
	$(OLDEST)/bin/python -m pip check
	$(call run_tests,$(OLDEST)/bin/python,--require-all $(LOWER_BOUND_TESTS) -m "not ray and not frameworks")
	$(PASSED)

ESTIMATOR_TESTS := $(addprefix tests/tensorflow/,estimator cluster/test_blocked_steps.py \
                     test_checkpoint.py test_eager.py test_graph.py test_model_attributes.py test_native_store.py test_tracing.py)

# `grep` prints each package that installing gradquorum has changed.
test-estimator: $(ESTIMATOR)/.group-test
	@! $(ESTIMATOR)/bin/python -m pip freeze | grep --invert-match --line-regexp --fixed-strings --file=- $(ESTIMATOR)/.before
	$(ESTIMATOR)/bin/python -m pip check
	$(call run_tests,$(ESTIMATOR)/bin/python,--require-all $(LOWER_BOUND_TESTS) -m "not ray and not frameworks")
	$(CONFINED) $(ESTIMATOR)/bin/python $(PYTEST) --tier ci --require-all $(ESTIMATOR_TESTS) -m "not ray" $(PYTEST_ARGS)
	$(PASSED)

NEEDS_NUMPY_2 := tests/contract/test_limits.py::test_gradient_with_too_many_dimensions_is_refused

soak-estimator: $(ESTIMATOR)/.group-test
	$(call run_tests,$(ESTIMATOR)/bin/python,--require-all $(PLAIN_TESTS) --deselect=$(NEEDS_NUMPY_2) \
	  $(addprefix --ignore=,$(SAME_ON_LOWER_BOUNDS) $(LOWER_BOUND_TESTS)))
	$(CONFINED) $(ESTIMATOR)/bin/python $(PYTEST) --tier long -rfEs tests/tensorflow tests/parity -m "not ray" $(PYTEST_ARGS)
