# The Python tests on other systems, as far as Linux can run them. `selection.py` picks the tests. The Makefile includes this.

.PHONY: test-windows test-macos

SYSTEM_TESTS ?= tests --ignore=tests/jax --ignore=tests/tensorflow

# pip would choose the dependencies of the system that it runs on.
$(WINDOWS)/.packages: pyproject.toml $(WINDOWS)/tools/.group-build | $(WINDOWS)/python/python.exe
	@echo "make: installing PyTorch and the test tools for Windows"
	@$(WINDOWS)/tools/bin/python -m pip install --quiet --disable-pip-version-check --group windows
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

test-windows test-macos: export OMP_WAIT_POLICY := passive
test-windows: $(WINDOWS)/.installed ## the wheel for Windows, tested with Windows' Python and PyTorch (needs Wine and MinGW)
	$(call check_engine,$(WINE_PYTHON))
	$(WINE_PYTHON) $(PYTEST) --tier ci $(SYSTEM_TESTS) $(PYTEST_ARGS)
	@echo "make test-windows: everything passed."

test-macos: $(ALL)/.group-test $(ALL)/.group-torch ## the tests of macOS, on Linux without the names that macOS lacks
	@mkdir -p build/macos-python && cp tests/systems/pretending.py build/macos-python/sitecustomize.py
	PYTHONPATH=$(CURDIR)/build/macos-python $(ALL)/bin/python $(PYTEST) --tier ci -m "not ray" $(SYSTEM_TESTS) $(PYTEST_ARGS)
	@echo "make test-macos: everything passed."
