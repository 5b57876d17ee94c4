# The code for GPUs: on a real one, and in Triton's interpreter.

.PHONY: test-gpu bench-gpu check-gpu

# A machine with a GPU has its own build of PyTorch, and often no network. So these targets install nothing, and use
# the Python that is there. It needs gradquorum with its dependencies, and for the tests, the dependency group `test`.
GPU_PYTHON ?= python3
GPU_TESTS ?= tests/gpu

check-gpu:
	@$(GPU_PYTHON) -c 'import importlib.util as u; u.find_spec("gradquorum") or exit("make: run $(GPU_PYTHON) -m pip install --group test -e . first"); \
	from gradquorum.core.gpu import why_unavailable; (reason := why_unavailable()) and exit("make: " + reason)'

# Most of the time goes into compiling kernels, which the processes share through Triton's cache.
test-gpu: check-gpu
	$(GPU_PYTHON) $(PYTEST) --maxprocesses 12 --tier long -m "not compiles" $(GPU_TESTS) $(PYTEST_ARGS)
	$(PASSED)

bench-gpu: check-gpu
	$(GPU_PYTHON) -m benchmarks.gpu $(BENCH_ARGS)

# With this prefix, tests/gpu runs in the interpreter, even if the machine has a GPU.
INTERPRETED := env CUDA_VISIBLE_DEVICES= OMP_WAIT_POLICY=passive
# $(1): the markers. `make test` runs no case of this folder, so .ci/run needs its quick cases too.
# An empty GPU_TESTS leaves them out.
test_interpreted = $(if $(GPU_TESTS),$(call run_tests,$(ALL)/bin/python,--tier ci --require-all $(GPU_TESTS) -m "$(1)",$(INTERPRETED)))
