# Checks of the C++ code: sanitizers, fuzzers and instruction counts.

FUZZ_SECONDS ?= 30
GUARD_ARGS ?=

.PHONY: fuzz guard accept-instructions sanitize-cpp sanitize-python

fuzz: $(MAIN)/.package
	@$(MAIN)/bin/python -m tests.fuzz.libfuzzer --seconds $(FUZZ_SECONDS)
	@echo "make fuzz: nothing found."

guard: $(MAIN)/.package
	@$(MAIN)/bin/python -m benchmarks.instructions $(GUARD_ARGS)
	@echo "make guard: as accepted, or nothing accepted for this compiler."

accept-instructions: $(MAIN)/.package
	@$(MAIN)/bin/python -m benchmarks.instructions --accept

# --- The C++ tests under the sanitizers -------------------------------------------------------------------------------

# Older versions of ThreadSanitizer cannot start with high-entropy ASLR. setarch -R turns ASLR off.
WITHOUT_ASLR := $(shell setarch -R true 2>/dev/null && echo setarch -R)

# $(1): the sanitizers. $(2): the programs of cpp/tests to build, or to build and run, under them.
define build_cpp_tests
	@$(MAIN)/bin/cmake -S . -B build/sanitize-$(1) -G Ninja --log-level=WARNING -DCMAKE_MAKE_PROGRAM=$(CURDIR)/$(MAIN)/bin/ninja \
	  -DGRADQUORUM_BUILD_TESTS=ON -DGRADQUORUM_PYTHON=OFF -DGRADQUORUM_SANITIZE=$(1) \
	  -DCMAKE_BUILD_TYPE=RelWithDebInfo -DCMAKE_COMPILE_WARNING_AS_ERROR=ON
	@$(MAIN)/bin/cmake --build build/sanitize-$(1) --target $(addprefix cpp_,$(2))
endef
define cpp_tests
	@echo "make: C++ tests under $(1)"
	$(call build_cpp_tests,$(1),$(2))
	@UBSAN_OPTIONS=print_stacktrace=1 TSAN_OPTIONS=halt_on_error=1 $(WITHOUT_ASLR) $(MAIN)/bin/ctest --test-dir build/sanitize-$(1) \
	  --tests-regex "^($$(echo $(2) | tr ' ' '|'))$$" --parallel 2 --output-on-failure --no-tests=error
endef
CPP_TESTS := $(basename $(notdir $(wildcard cpp/tests/*.cpp)))
# These tests check arithmetic and memory. They take minutes under ThreadSanitizer, so only `make soak` runs them with it.
LONG_CPP_TESTS := alloc bits half sketch unit
SHORT_CPP_TESTS := $(filter-out $(LONG_CPP_TESTS),$(CPP_TESTS))

sanitize-cpp: $(MAIN)/.package
	$(call cpp_tests,address$(comma)undefined,$(CPP_TESTS))
	$(call cpp_tests,thread,$(SHORT_CPP_TESTS))

# --- The Python tests under the sanitizers ----------------------------------------------------------------------------

# The interpreter is not instrumented, so the sanitizer's runtime is preloaded. So is libstdc++, because the runtime intercepts
# C++ exceptions. Leak detection is off, because the interpreter's leaks would hide ours. PYTHONMALLOC gives each object its own
# bounds. Some tests request more memory than exists, so malloc must return null instead of aborting.
INSTRUMENTED = LD_PRELOAD="$$($(CXX) -print-file-name=libasan.so) $$($(CXX) -print-file-name=libstdc++.so)" \
	ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1 UBSAN_OPTIONS=print_stacktrace=1 PYTHONMALLOC=malloc $(SANITIZED)/bin/python

# --capture=sys keeps the sanitizer's reports visible, since they go directly to the file descriptor.
SANITIZER_OPTIONS := --capture=sys -o timeout=600 -m "not reference and not frameworks and not ray" \
                     --ignore=tests/fuzz/test_libfuzzer.py -k "not idle_clients and not 100_readers"

# These tests pass unusual data to the extension: sizes and layouts, and data from many threads, shared memory, damaged files
# and fuzzers.
DATA_FILES := $(call test_files,contract,apply_checks checkpoint_consistency checkpoint_files conversions dense guards \
                input_edge_cases keyed keyed_rounds numerical_edge_cases parameters round_contents staleness_weighted weights zero_copy) \
              $(call test_files,targets/server,checkpoint_files memory misbehaving_clients)
TIMING_FILES := $(call test_files,core,many_workers stats) $(call test_files,tables,folder training)
DATA_TESTS := $(addprefix tests/,core fuzz stress tables install/test_native_*.py) $(TIMING_FILES:%=--ignore=%) $(DATA_FILES)
# `make soak` runs the tests that pass the same data in other orders and with other timing.
NATIVE_TESTS := $(addprefix tests/,contract parity property race) $(DATA_FILES:%=--ignore=%) $(TIMING_FILES) \
                $(call test_files,targets/server,apply_order budgets checkpoints closing dead_clients)

sanitize-python: $(SANITIZED)/.group-test
	$(call run_tests,$(INSTRUMENTED),--tier ci $(SANITIZER_OPTIONS) $(DATA_TESTS))
