# These targets cross-compile for other systems on x86-64 Linux.

.PHONY: build-windows test-windows-cpp test-arm build-macos

# $(1): a program. $(2): the Debian package that has it.
need = command -v $(1) >/dev/null || \
       { echo "make: $(1) is missing. On Debian and Ubuntu: sudo apt-get install $(2)" >&2; exit 1; }

# $(1): the name of a toolchain file in tests/systems. $(2): the build folder. $(3): a command that wraps ctest.
define cross_cpp_tests
	@$(MAIN)/bin/cmake -S . -B $(2) -G Ninja --log-level=WARNING -DCMAKE_MAKE_PROGRAM=$(CURDIR)/$(MAIN)/bin/ninja \
	  --toolchain $(CURDIR)/tests/systems/$(1).cmake -DGRADQUORUM_BUILD_TESTS=ON -DGRADQUORUM_PYTHON=OFF \
	  -DCMAKE_COMPILE_WARNING_AS_ERROR=ON
	@$(MAIN)/bin/cmake --build $(2)
	@$(3) $(MAIN)/bin/ctest --test-dir $(2) --parallel 2 --output-on-failure --no-tests=error
endef

# --- Arm --------------------------------------------------------------------------------------------------------------

NEED_ARM = $(call need,aarch64-linux-gnu-g++,g++-aarch64-linux-gnu) && $(call need,qemu-aarch64,qemu-user)

# On a busy machine, QEMU 7.2 itself can abort in `threads`, whose forked child starts threads.
test-arm: $(MAIN)/.package
	@$(NEED_ARM)
	$(call cross_cpp_tests,arm,build/arm)
	$(PASSED)

# --- Windows ----------------------------------------------------------------------------------------------------------
# WINDOWS/python  Windows' own Python
# WINDOWS/tools   the same version for Linux. It runs the build backend, which takes the wheel's tags from it.
# WINDOWS/dist    the current wheel only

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

build-windows: $(WINDOWS)/.wheel
	@echo "make build-windows: built" $(WINDOWS)/dist/*.whl

# Wine gets no network but loopback. The command waits for Wine's server, so that no process is left.
UNDER_WINE = WINEPREFIX=$(CURDIR)/$(WINDOWS)/cpp-prefix WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml=" \
             unshare --net $(if $(filter 0,$(shell id -u)),,--map-root-user) \
             sh -c 'ip link set lo up && wine winecfg -v win10 && "$$@"; status=$$?; wineserver -w; exit $$status' -

test-windows-cpp: $(MAIN)/.package
	@$(NEED_MINGW)
	@$(call need,wine,wine wine64)
	@$(call need,ip,iproute2)
	$(call cross_cpp_tests,windows,$(WINDOWS)/cpp,$(UNDER_WINE))
	$(PASSED)

# --- macOS ------------------------------------------------------------------------------------------------------------
# Zig's package has Clang with the headers of macOS. Nothing is linked, because Apple's libraries are not available.

MACOS := build/macos
MACOS_VERSION := $(shell sed -n 's/.*MACOSX_DEPLOYMENT_TARGET = "\([0-9.]*\)".*/\1/p' pyproject.toml)
MACOS_PLATFORM_aarch64 := osx-arm64
MACOS_PLATFORM_x86_64 := osx-64
ZIG_VERSION := 0.16.0
ZIG := $(MACOS)/zig-$(ZIG_VERSION)/ziglang/zig
# Zig has its own C++ library, so it turns off the errors for features that Apple's library lacks. This turns them on again.
APPLE_LIBRARY := -U_LIBCPP_HAS_VENDOR_AVAILABILITY_ANNOTATIONS -D_LIBCPP_HAS_VENDOR_AVAILABILITY_ANNOTATIONS=1

$(ZIG): | $(MAIN)/.package
	$(MAIN)/bin/python -m pip install --quiet --disable-pip-version-check --target $(MACOS)/zig-$(ZIG_VERSION) ziglang==$(ZIG_VERSION)

# Only the headers are used.
$(MACOS)/aarch64/python $(MACOS)/x86_64/python: $(MACOS)/%/python:
	@$(NEED_MICROMAMBA)
	$(FROM_CONDA_FORGE) --prefix $(CURDIR)/$@ --platform $(MACOS_PLATFORM_$*) --no-deps python=3.11

$(MACOS)/%/.compiled: $(NATIVE_INPUTS) | $(ZIG) $(MACOS)/%/python $(MAIN)/.package
	@nanobind=$$($(MAIN)/bin/python -m nanobind --include_dir) && for source in cpp/probe.cpp cpp/bind/*.cpp; do \
	  echo "make: compiling $$source for macOS $(MACOS_VERSION) on $*"; \
	  ZIG_GLOBAL_CACHE_DIR=$(MACOS)/cache ZIG_LOCAL_CACHE_DIR=$(MACOS)/cache $(ZIG) c++ -target $*-macos.$(MACOS_VERSION) \
	    $(APPLE_LIBRARY) -std=c++17 -O1 -g0 -Wall -Wextra -Werror -Icpp/include -isystem "$$nanobind" \
	    -isystem $(@D)/python/include/python3.11 -c $$source -o $(@D)/$$(basename $$source .cpp).o || exit 1; \
	done
	@touch $@

build-macos: $(MACOS)/aarch64/.compiled $(MACOS)/x86_64/.compiled
	@echo "make build-macos: it compiles without a warning."
