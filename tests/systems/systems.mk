# Builds for other systems, made on Linux for x86-64. The Makefile includes this.

.PHONY: build-windows

# $(1): a program. $(2): the Debian package that has it.
need = command -v $(1) >/dev/null || \
       { echo "make: $(1) is missing. On Debian and Ubuntu: sudo apt-get install $(2)" >&2; exit 1; }
NEED_MICROMAMBA = command -v micromamba >/dev/null || \
                  { echo "make: $@ comes from conda-forge; install micromamba" >&2; exit 1; }
FROM_CONDA_FORGE := micromamba create --quiet --yes --override-channels --channel conda-forge

# --- Windows ----------------------------------------------------------------------------------------------------------
# WINDOWS/python  Windows' own Python
# WINDOWS/tools   the same version for Linux. It runs the build backend, which takes the wheel's tags from it.
# WINDOWS/dist    the wheel, and no other

WINDOWS_VERSION ?= 3.11
WINDOWS := build/windows$(addprefix -,$(filter-out 3.11,$(WINDOWS_VERSION)))
WINDOWS_ABI := $(subst .,,$(WINDOWS_VERSION))
NEED_MINGW = $(call need,x86_64-w64-mingw32-g++-posix,g++-mingw-w64-x86-64-posix)

$(WINDOWS)/python/python.exe:
	@$(NEED_MICROMAMBA)
	$(FROM_CONDA_FORGE) --prefix $(CURDIR)/$(@D) --platform win-64 python=$(WINDOWS_VERSION)

$(WINDOWS)/tools/bin/python:
	@$(NEED_MICROMAMBA)
	$(FROM_CONDA_FORGE) --prefix $(CURDIR)/$(WINDOWS)/tools python=$(WINDOWS_VERSION) 'pip>=25.1'

$(WINDOWS)/tools/.group-build: pyproject.toml | $(WINDOWS)/tools/bin/python
	@$(PIP_INSTALL) --group build && touch $@

# Folders are listed too, so that a deleted file counts.
PYTHON_SOURCES := $(shell find src -name __pycache__ -prune -o -print)

$(WINDOWS)/.wheel: $(NATIVE_INPUTS) $(PYTHON_SOURCES) tests/systems/windows.cmake $(WINDOWS)/tools/.group-build \
                   | $(WINDOWS)/python/python.exe
	@$(NEED_MINGW)
	@echo "make: building the wheel for Windows"
	@rm -rf $(WINDOWS)/dist
	@_PYTHON_HOST_PLATFORM=win-amd64 $(WINDOWS)/tools/bin/python -m pip wheel --quiet --disable-pip-version-check --no-deps \
	  --no-build-isolation --wheel-dir $(WINDOWS)/dist -Cbuild-dir=$(WINDOWS)/extension \
	  -Ccmake.toolchain-file=$(CURDIR)/tests/systems/windows.cmake -Ccmake.define.GRADQUORUM_PYTHON=ON \
	  -Ccmake.define.CMAKE_COMPILE_WARNING_AS_ERROR=ON \
	  -Ccmake.define.Python_INCLUDE_DIR=$(CURDIR)/$(WINDOWS)/python/include \
	  -Ccmake.define.Python_LIBRARY=$(CURDIR)/$(WINDOWS)/python/libs/python$(WINDOWS_ABI).lib \
	  -Ccmake.define.Python_SABI_LIBRARY=$(CURDIR)/$(WINDOWS)/python/libs/python3.lib \
	  -Ccmake.define.NB_SUFFIX=.cp$(WINDOWS_ABI)-win_amd64.pyd -Ccmake.define.NB_SUFFIX_S=.pyd \
	  -Ccmake.define.SKBUILD_SOABI=cp$(WINDOWS_ABI)-win_amd64 .
	@touch $@

build-windows: $(WINDOWS)/.wheel ## a wheel for Windows, in build/windows/dist (needs MinGW and micromamba)
	@echo "make build-windows: built" $(WINDOWS)/dist/*.whl
