# The targets that only .ci/run and GitHub's workflows need.

.PHONY: build-main build-all build-versions build-estimator build-fuzzers build-sanitized test-adapters lint-workflows

# --- Builds without their tests, which .ci/run starts early -----------------------------------------------------------

build-main: $(MAIN)/.group-test $(MAIN)/.group-docs $(MAIN)/.group-dist
build-all: $(ALL_INSTALLED)
build-versions: $(NEWEST)/.group-test $(OLDEST)/.lower-bounds
build-estimator: $(ESTIMATOR)/.group-test

build-fuzzers: $(MAIN)/.package
	@$(MAIN)/bin/python -m tests.fuzz.libfuzzer --build-only

build-sanitized: $(MAIN)/.package $(SANITIZED)/.group-test
	$(call build_cpp_tests,address$(comma)undefined,$(CPP_TESTS))
	$(call build_cpp_tests,thread,$(SHORT_CPP_TESTS))

# --- GitHub's workflows -----------------------------------------------------------------------------------------------

# Pull requests run this selection. It is a part of test-frameworks.
ADAPTER_TESTS := $(call test_files,torch/sharding,checkpoints table_contract training) $(call test_files,keras,fit files) \
                 $(call test_files,tensorflow,checkpoint eager keras_model model_attributes sync_replicas)
test-adapters: $(ALL)/.group-test $(ALL)/.group-frameworks
	$(call run_tests,$(ALL)/bin/python,--tier ci --require-all $(ADAPTER_TESTS) -m "not ray",$(CONFINED))
	$(PASSED)

# The version is exact, so that a new release never breaks a commit that passed.
ACTIONLINT_VERSION := 1.7.12
ACTIONLINT := build/actionlint-$(ACTIONLINT_VERSION)/bin/actionlint

$(ACTIONLINT):
	@$(NEED_MICROMAMBA)
	$(FROM_CONDA_FORGE) --prefix $(CURDIR)/$(@:/bin/actionlint=) actionlint=$(ACTIONLINT_VERSION)

lint-workflows: $(ACTIONLINT)
	$(ACTIONLINT) .github/workflows/*.yml
	@echo "make lint-workflows: nothing to complain about."
