# The lines and branches of `src` that the quick, ci and long tiers run.

.PHONY: coverage coverage-report

# The fuzzers, the installs and mypy run none of our Python.
MEASURE = env COVERAGE_FILE=$(CURDIR)/build/coverage/data $(ALL)/bin/coverage run --rcfile=tests/measuring/coverage.ini \
          $(PYTEST) -p tests.measuring.tracer --tier long --tb=line \
          $(addprefix --ignore=tests/,fuzz/test_libfuzzer.py install/test_install.py typing) $(PYTEST_ARGS)

# Failed tests do not stop this, because measuring disturbs the tests of imports, memory and signals.
coverage: $(ALL_INSTALLED) $(ALL)/.group-coverage
	@rm -rf build/coverage && mkdir -p build/coverage
	@cp tests/measuring/ray_coverage.py $(ALL)/lib/python*/site-packages
ifdef COVERAGE_TESTS
	-$(CONFINED) $(MEASURE) $(COVERAGE_TESTS)
else
	-$(MEASURE) $(PLAIN_TESTS)
	-$(CONFINED) $(MEASURE) $(FRAMEWORK_TESTS)
	-$(MEASURE) $(RAY_TESTS)
endif
	@$(ALL)/bin/python -m tests.measuring.report

# This installs nothing, because the tests may still be running.
coverage-report:
	@$(ALL)/bin/python -m tests.measuring.report
