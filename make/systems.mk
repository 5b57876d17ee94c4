# These targets run the Python tests of other systems on Linux. tests/systems/selection.py picks the tests.

.PHONY: test-arm-python test-windows test-macos

SYSTEM_TESTS ?= tests --ignore=tests/jax --ignore=tests/keras --ignore=tests/tensorflow
test-arm-python test-windows test-macos: export OMP_WAIT_POLICY := passive

# --- Arm --------------------------------------------------------------------------------------------------------------

ARM := build/arm-python
ARM_PYTHON := $(CURDIR)/$(ARM)/bin/qemu-python

$(ARM)/bin/python:
	@$(NEED_MICROMAMBA)
	$(FROM_CONDA_FORGE) --prefix $(CURDIR)/$(ARM) --platform linux-aarch64 python=3.11 pip

$(ARM_PYTHON): tests/systems/qemu-python | $(ARM)/bin/python
	@$(NEED_ARM)
	@cp $< $@

# The build runs this machine's CMake and Ninja, not those for Arm.
$(ARM)/.packages: pyproject.toml $(ARM_PYTHON) $(MAIN)/.group-cross
	@echo "make: installing PyTorch and the test tools for Arm"
	@$(MAIN)/bin/uv pip install --quiet --python $(ARM_PYTHON) --requirements pyproject.toml --extra cli \
	  --group build --group test --group arm
	@$(MAIN)/bin/uv pip uninstall --quiet --python $(ARM_PYTHON) cmake ninja
	@touch $@

$(ARM)/.installed: $(NATIVE_INPUTS) $(PYTHON_SOURCES) $(ARM)/.packages
	@echo "make: installing gradquorum for Arm"
	@PATH="$(CURDIR)/$(MAIN)/bin:$$PATH" CXX=aarch64-linux-gnu-g++ $(ARM_PYTHON) -m pip install --quiet --no-index --no-deps \
	  --no-build-isolation --force-reinstall -Cbuild-dir=$(ARM)/extension -Ccmake.define.GRADQUORUM_PYTHON=ON .
	@touch $@

# QEMU 7 may crash if a forked child starts a thread.
NOT_EMULATED := contract/test_fork.py targets/server/test_forks.py \
                tables/test_shared_table.py::test_handle_can_be_sent_through_queues_and_back
# QEMU ignores the madvise call that frees shared pages, drops the errors of posix_spawn, and changes a child's signals.
NOT_EMULATED += targets/server/test_memory.py::test_reclaim_removes_a_buffer_and_frees_its_pages \
                launcher/test_command.py::test_bad_input_gets_one_line_and_a_failing_status[./train.sh \
                launcher/test_same_process.py::test_script_under_a_wrapper_command_differs_only_in_its_parent
# These tests need a Python that is a binary, not a wrapper script.
NOT_EMULATED += launcher/test_command.py::test_python_without_gradquorum_runs_and_is_named_in_a_notice \
                launcher/test_same_process.py::test_installed_script_sees_the_same_process_state

# Emulation is about ten times slower, so only the quick tier runs.
test-arm-python: $(ARM)/.installed
	$(call run_tests,$(ARM_PYTHON),--timeout 1200 $(SYSTEM_TESTS) $(NOT_EMULATED:%="--deselect=tests/%"))
	$(PASSED)

# --- Windows ----------------------------------------------------------------------------------------------------------

# pip would choose the dependencies of the system that it runs on.
$(WINDOWS)/.packages: pyproject.toml $(WINDOWS)/tools/.group-build | $(WINDOWS)/python/python.exe
	@echo "make: installing PyTorch and the test tools for Windows"
	@$(WINDOWS)/tools/bin/python -m pip install --quiet --disable-pip-version-check --group cross
	@$(WINDOWS)/tools/bin/uv pip install --quiet --python $(WINDOWS)/tools/bin/python --python-platform windows \
	  --target $(WINDOWS)/python/Lib/site-packages --requirements pyproject.toml --extra cli --group test --group torch pip
	@touch $@

$(WINDOWS)/python/bcryptprimitives.dll: tests/systems/bcryptprimitives.c | $(WINDOWS)/python/python.exe
	@$(NEED_MINGW)
	x86_64-w64-mingw32-gcc-posix -shared -o $@ $<

WINE_PYTHON := tests/systems/wine $(WINDOWS)

$(WINDOWS)/.installed: $(WINDOWS)/.wheel $(WINDOWS)/.packages $(WINDOWS)/python/bcryptprimitives.dll
	@$(call need,wine,wine wine64) && $(call need,ip,iproute2)
	@echo "make: installing the wheel under Wine"
	@$(WINE_PYTHON) -m pip install --quiet --disable-pip-version-check --no-index --no-deps --force-reinstall $(WINDOWS)/dist/*.whl
	@touch $@

test-windows: $(WINDOWS)/.installed
	$(call run_tests,$(WINE_PYTHON),--tier long $(SYSTEM_TESTS))
	$(PASSED)

# --- macOS ------------------------------------------------------------------------------------------------------------

test-macos: $(ALL)/.group-test $(ALL)/.group-torch
	@mkdir -p build/macos-python && cp tests/systems/pretending.py build/macos-python/sitecustomize.py
	PYTHONPATH=$(CURDIR)/build/macos-python $(ALL)/bin/python $(PYTEST) --tier long -m "not ray" $(SYSTEM_TESTS) $(PYTEST_ARGS)
	$(PASSED)
