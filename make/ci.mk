# The targets that only .ci/run and GitHub's workflows need.

.PHONY: build-main build-all build-versions build-estimator build-fuzzers build-sanitized lint-workflows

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

# The version is exact, so that a new release never breaks a commit that passed.
ACTIONLINT_VERSION := 1.7.12
ACTIONLINT := build/actionlint-$(ACTIONLINT_VERSION)/bin/actionlint

$(ACTIONLINT):
	@$(NEED_MICROMAMBA)
	$(FROM_CONDA_FORGE) --prefix $(CURDIR)/$(@:/bin/actionlint=) actionlint=$(ACTIONLINT_VERSION)

lint-workflows: $(ACTIONLINT)
	$(ACTIONLINT) .github/workflows/*.yml
	@echo "make lint-workflows: nothing to complain about."
