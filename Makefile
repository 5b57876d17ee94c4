# `make help` lists the main targets, and docs/maintaining.md lists the others. Each target creates the virtual environment that it
# needs. The package is installed in editable mode, and is rebuilt when a C++ source, CMakeLists.txt or pyproject.toml changes.

PYTHON ?= python3
NEWEST_PYTHON ?=
DEMO_ARGS ?=
TUTORIAL_ARGS ?=
COMPARE_ARGS ?=
RANKS :=
WORDNET ?= /usr/share/wordnet/data.noun
BENCH_ARGS ?=
FUZZ_SECONDS ?= 30
GUARD_ARGS ?=
PYTEST_ARGS ?=
SOAK_ARGS ?=
RELEASE :=
SHARE :=

# Tests run in at most eight processes, because each process has its own server. PYTEST_ARGS="-n 0" runs them in one.
PYTEST_SPREAD := --numprocesses auto --maxprocesses 8 --dist worksteal
# Many tests start Python. Without cached bytecode each of them would compile the package again.
unexport PYTHONDONTWRITEBYTECODE

SHELL := /bin/sh
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
.PHONY: help demo compare tutorial test test-core test-torch test-slow test-frameworks test-ray test-newest test-oldest test-dist test-all lint bench \
        soak soak-plain soak-newest soak-frameworks soak-ray soak-released soak-sanitize soak-threads soak-systems sanitize sanitize-cpp sanitize-python fuzz guard \
        accept-instructions docs dist build-main build-all build-newest build-fuzzers build-sanitized build-dist clean FORCE

MAIN := .venv
ALL := .venv-all
SANITIZED := .venv-sanitize
NEWEST := .venv-newest
OLDEST := .venv-oldest
LATEST := .venv-latest
ESTIMATOR := .venv-estimator
VENVS := $(MAIN) $(ALL) $(SANITIZED) $(NEWEST) $(OLDEST) $(LATEST) $(ESTIMATOR)

NATIVE_INPUTS := pyproject.toml CMakeLists.txt cpp/probe.cpp src/gradquorum/_version.py \
                 $(shell find cpp/include cpp/bind -type f 2>/dev/null) $(wildcard cpp/include/* cpp/bind)

# CXX is the compiler that CMake will find, or empty. CMake prefers the environment's CXX.
ifneq ($(origin CXX),environment)
  CXX := $(firstword $(foreach name,c++ g++ clang++,$(shell command -v $(name) 2>/dev/null)))
endif
# Each CMake that a target starts reads this variable. CCACHE_DISABLE=1 turns the cache off.
ifneq ($(shell command -v ccache),)
  export CMAKE_CXX_COMPILER_LAUNCHER ?= ccache
  # With these, clones in other folders share the cache.
  export CCACHE_BASEDIR ?= $(CURDIR)
  export CCACHE_NOHASHDIR ?= 1
endif
# The tests require this engine, so that a build without its native extension fails them.
EXPECTED_ENGINE ?= $(if $(CXX),native,reference)

define HELP
Try it:
  make demo      four workers train word vectors on real text
  make compare   an ordinary PyTorch program without and with `gradquorum run` (RANKS=2 for DDP)
  make tutorial  train on WordNet's nouns in PyTorch, then query the saved model
  make bench     the benchmarks (RIVALS=1 adds other libraries)

Test:
  make test      the quick tests, about three minutes; every change must pass them
  make test-all  all tests but the long runs, with PyTorch, JAX, TensorFlow and Ray
  make sanitize  tests under AddressSanitizer, UBSan and ThreadSanitizer
  make soak      the long runs, other versions and other systems; it resumes where it stopped
  make coverage  the lines and branches that the tests run

Check and build:
  make lint      ruff, mypy and the import layers
  make docs      the manual and the API reference as a site, in build/site
  make dist      the sdist and a manylinux wheel, in dist
  make clean     remove environments, builds and caches

Variables: PYTHON (3.11 or newer), DEMO_ARGS, TUTORIAL_ARGS, BENCH_ARGS and PYTEST_ARGS.
docs/maintaining.md lists the other targets.
endef

help: export HELP_TEXT = $(HELP)
help:
	@echo "$$HELP_TEXT"

# --- virtual environments ---------------------------------------------------------------------------------------------
# VENV/.interpreter  records the Python, the compiler and the folder; if one changes, the environment is recreated
# VENV/.package      the package in editable mode, with the cli extra
# VENV/.group-NAME   a dependency group of pyproject.toml

$(VENVS:=/.interpreter): FORCE
	@id=$$($(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("this is Python %d.%d" % sys.version_info[:2]); \
	print(sys.executable, sys.version.split()[0], "$(CURDIR)", "$(CXX)")') \
	|| { echo "make: gradquorum needs Python 3.11 or newer; name one with: make PYTHON=/path/to/python3" >&2; exit 1; }; \
	if [ "$$(cat $@ 2>/dev/null)" != "$$id" ]; then \
	  echo "make: creating $(@D)"; \
	  rm -rf $(@D) build/$(@D); \
	  { $(QUICK_VENV); } 2>/dev/null || $(PYTHON) -m venv --clear $(VENV_OPTIONS) $(@D) \
	  || { echo "make: $(PYTHON) -m venv failed (on Debian and Ubuntu: install python3-venv)" >&2; exit 1; }; \
	  $(PIP_INSTALL) 'pip>=25.1' && echo "$$id" > $@; \
	fi

# `venv` takes ten seconds to install an old pip, which we would replace. This works if $(PYTHON) has pip 22.3 or newer.
QUICK_VENV = $(PYTHON) -m venv --without-pip $(VENV_OPTIONS) $(@D) && \
             $(PYTHON) -m pip --python $(@D) install --quiet --disable-pip-version-check --no-compile --ignore-installed pip

# Compiling every module of the frameworks would take minutes, and few of them are ever imported.
PIP_INSTALL = $(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile
INSTALL_PACKAGE = $(PIP_INSTALL) --group build && \
                  $(PIP_INSTALL) --no-build-isolation -Cbuild-dir=build/$(@D) $(1) --editable '.[cli]' && touch $@
# This compiles all sources of a library as one, so that their headers and templates are compiled once.
UNITY_BUILD := -Ccmake.define.CMAKE_UNITY_BUILD=ON -Ccmake.define.CMAKE_UNITY_BUILD_BATCH_SIZE=0
BUILD := $(MAIN)/bin/python -m build --quiet --no-isolation

$(MAIN)/.package: %/.package: %/.interpreter $(NATIVE_INPUTS)
	@echo "make: installing gradquorum into $(@D)"
	@$(call INSTALL_PACKAGE)

# The extension is not compiled again: the build of $(MAIN) is packed as an editable wheel (PEP 660).
$(ALL)/.package $(OLDEST)/.package $(ESTIMATOR)/.package: %/.package: %/.interpreter $(MAIN)/.package
	@echo "make: installing gradquorum into $(@D)"
	@rm -rf build/$(@D) && mkdir -p build/$(@D)
	@$(MAIN)/bin/python -c 'from scikit_build_core.build import build_editable; \
	build_editable("build/$(@D)", {"build-dir": "build/$(MAIN)"})' > build/$(@D)/log 2>&1 || { cat build/$(@D)/log; exit 1; }
	@wheel=$$(echo build/$(@D)/*.whl) && $(PIP_INSTALL) --force-reinstall --no-deps $$wheel && \
	$(PIP_INSTALL) --group build "$$wheel[cli]" && touch $@

$(SANITIZED)/.package: %/.package: %/.interpreter $(NATIVE_INPUTS)
	@echo "make: installing gradquorum into $(@D), instrumented"
	@$(call INSTALL_PACKAGE,-Ccmake.build-type=RelWithDebInfo -Ccmake.define.GRADQUORUM_PYTHON=ON $(UNITY_BUILD) \
	  -Ccmake.define.GRADQUORUM_SANITIZE=address$(comma)undefined)
comma := ,

CONDA_CREATE = micromamba create --quiet --yes --prefix $(@:/bin/python=) --override-channels --channel conda-forge

# The newest supported Python comes from conda-forge, unless NEWEST_PYTHON names one.
NEWEST_VERSION := 3.14
CONDA_PYTHON := $(CURDIR)/build/python-$(NEWEST_VERSION)/bin/python
$(NEWEST)/.interpreter: override PYTHON := $(or $(NEWEST_PYTHON),$(CONDA_PYTHON))
$(NEWEST)/.interpreter: $(if $(NEWEST_PYTHON),,$(CONDA_PYTHON))

$(CONDA_PYTHON):
	@command -v micromamba >/dev/null || { echo "make: install micromamba, or name a Python $(NEWEST_VERSION) with:" \
	  "make test-newest NEWEST_PYTHON=/path/to/python3" >&2; exit 1; }
	$(CONDA_CREATE) python=$(NEWEST_VERSION)

# This installs the sdist as a user does, so a file or a build requirement that is missing there fails it.
# The build is not optimized, because its tests are about the interpreter.
$(NEWEST)/.package: %/.package: %/.interpreter $(MAIN)/.group-dist $(shell find src -name '*.py')
	@echo "make: installing gradquorum into $(@D), from the sdist"
	@rm -rf build/$(@D) && $(BUILD) --sdist --outdir build/$(@D)
	@$(PIP_INSTALL) -Ccmake.build-type=None $(UNITY_BUILD) "$$(echo build/$(@D)/*.tar.gz)[cli]" && touch $@

# This environment has the oldest PyTorch and Ray that pyproject.toml allows. PyTorch comes from conda-forge, because PyPI's
# build is for GPUs. Unlike PyPI's build, it loads OpenMP privately. The Python version is that of $(MAIN), so the extension fits.
oldest = $(shell sed -n 's/^$(1) = ."$(1)>=\([0-9.]*\)".*/\1/p' pyproject.toml)
OLDEST_PYTHON := $(CURDIR)/build/torch-$(call oldest,torch)/bin/python
$(OLDEST)/.interpreter: private override PYTHON := $(OLDEST_PYTHON)
$(OLDEST)/.interpreter: private VENV_OPTIONS := --system-site-packages
$(OLDEST)/.interpreter: $(OLDEST_PYTHON)

$(OLDEST_PYTHON):
	@command -v micromamba >/dev/null || { echo "make: the oldest PyTorch comes from conda-forge; install micromamba" >&2; exit 1; }
	$(CONDA_CREATE) python=$$($(PYTHON) -c 'import sysconfig; print(sysconfig.get_python_version())') \
	  "pytorch==$(call oldest,torch)[build=cpu_generic*]"

# The newest frameworks soon drop old Python versions, so this uses the newest Python. The build is optimized, like a user's.
$(LATEST)/.interpreter: override PYTHON := $(or $(NEWEST_PYTHON),$(CONDA_PYTHON))
$(LATEST)/.interpreter: $(if $(NEWEST_PYTHON),,$(CONDA_PYTHON))

$(LATEST)/.package: %/.package: %/.interpreter $(NATIVE_INPUTS)
	@echo "make: installing gradquorum into $(@D)"
	@$(call INSTALL_PACKAGE)

# Each run upgrades to the versions that a new environment would get. pip's warnings about fastai's dependencies are off.
# TensorFlow 2.22 fails to import beside NumPy 2.6, so only `make soak-newest` tests the newest NumPy.
$(LATEST)/.frameworks: $(LATEST)/.package FORCE
	@echo "make: installing the newest frameworks into $(@D)"
	@$(PIP_INSTALL) --no-warn-conflicts --upgrade --upgrade-strategy eager --group test --group latest 'numpy<2.6'

# The group `models` is installed without the group `torch` that it includes.
$(OLDEST)/.frameworks: $(OLDEST)/.group-test
	@echo "make: installing Ray $(call oldest,ray) and the models into $(@D)"
	@$(@D)/bin/python -c 'import tomllib; models = tomllib.load(open("pyproject.toml", "rb"))["dependency-groups"]["models"]; \
	print(*(one for one in models if isinstance(one, str)), sep="\n")' > $(@D)/models.txt
	@$(PIP_INSTALL) torch==$(call oldest,torch) ray==$(call oldest,ray) --requirement $(@D)/models.txt && touch $@

# fastai is installed without torchvision, which would replace our PyTorch, and without spaCy. Its tabular models need neither.
# A later fastprogress would install a web server.
$(VENVS:=/.fastai): %/.fastai: %/.package
	@echo "make: installing fastai into $(@D)"
	@$(PIP_INSTALL) 'fastcore==2.3.*' fastdownload 'fastprogress==1.0.3' fasttransform matplotlib pandas pyyaml requests scikit-learn
	@$(PIP_INSTALL) --no-deps 'fastai==2.8.*' && touch $@
$(addsuffix /.frameworks,$(OLDEST) $(LATEST)): %/.frameworks: %/.fastai

# A user's environment for Estimator, which exists before gradquorum is installed. TensorFlow 2.15 brings NumPy 1.26.
# Our other dependencies are there in the oldest versions that pyproject.toml admits.
LOWER_BOUNDS = $(shell grep -E '^(dependencies|cli|checkpoint|metrics|strings) =' pyproject.toml | grep -oE '[a-z_-]+>=[0-9.]+' \
                 | grep -vE '^(numpy|ml_dtypes)>' | sed 's/>=/==/')
$(ESTIMATOR)/.interpreter: QUICK_VENV := false # TensorFlow 2.15 keeps the old setuptools that `venv` installs.
$(ESTIMATOR)/.package: $(ESTIMATOR)/.before
$(ESTIMATOR)/.before: $(ESTIMATOR)/.interpreter
	@echo "make: installing TensorFlow 2.15 into $(@D)"
	@$(PIP_INSTALL) --group estimator $(LOWER_BOUNDS) || { echo "make: TensorFlow 2.15 needs PYTHON=python3.11" >&2; exit 1; }
	@$(@D)/bin/python -m pip freeze > $@

define group_rule
$(1)/.group-$(2): $(1)/.package pyproject.toml
	@echo "make: installing the $(2) tools into $$(@D)"
	@$$(PIP_INSTALL) --group $(2) && touch $$@
endef
$(foreach venv,$(VENVS),$(foreach group,build lint test torch frameworks models rivals ray tutorial docs dist cross coverage,$(eval $(call group_rule,$(venv),$(group)))))

# --- commands ---------------------------------------------------------------------------------------------------------

demo: $(MAIN)/.package
	@$(MAIN)/bin/gradquorum demo $(DEMO_ARGS)
	@echo "make demo: it worked."

# The data is checked first, because creating the environment takes minutes.
tutorial: $(WORDNET) $(ALL)/.group-tutorial
	@rm -f build/wordnet.pt
	$(ALL)/bin/python examples/wordnet.py build/wordnet.pt --data $(WORDNET) $(TUTORIAL_ARGS)
	$(ALL)/bin/python examples/wordnet.py build/wordnet.pt --ask dog.02084071 animal.00015388 plant.00017222
	@echo "make tutorial: it worked. docs/tutorial.md explains the program."

COMPARED := $(if $(RANKS),examples/ddp_wordnet.py --ranks $(RANKS),examples/plain_wordnet.py)
compare: $(WORDNET) $(ALL)/.group-torch
	$(ALL)/bin/python $(COMPARED) --data $(WORDNET) $(COMPARE_ARGS)
	$(ALL)/bin/gradquorum run $(COMPARED) --data $(WORDNET) $(COMPARE_ARGS)
	@echo "make compare: it worked. docs/$(if $(RANKS),ddp,run).md explains the command."

$(WORDNET):
	@echo "make: $@ is missing. On Debian and Ubuntu: sudo apt-get install wordnet-base" >&2
	@echo "Elsewhere, get WordNet 3.0 from https://wordnet.princeton.edu, and add WORDNET=/path/to/data.noun" >&2
	@exit 1

# $(1): Python. This prints the installed engine, and fails unless it is $(EXPECTED_ENGINE).
define check_engine
	@$(1) -c 'import warnings; warnings.simplefilter("ignore"); import gradquorum as gq; \
	print("engine:", gq.engine_name); gq.engine_name == "$(EXPECTED_ENGINE)" or exit("expected the $(EXPECTED_ENGINE) engine")'
endef

# tests/tiers.py sorts the cases into tiers. They run in three groups, in separate processes: many tests fork, which may deadlock
# beside JAX's threads (collecting the frameworks' folders starts those), and the tests on Ray share a cluster.
PYTEST := -m pytest $(PYTEST_SPREAD) $(if $(SHARE),-p tests.soak.selection --share=$(SHARE))
# TensorFlow's servers listen on all interfaces, so each command that may start one has this prefix. pip cannot work under it.
# It is empty where namespaces are not allowed. The tests and benchmarks then skip what needs it.
CONFINED = $(shell tests/only-loopback true && echo tests/only-loopback)
# The tests of the site and the wheel need those builds, so `make docs` and `make dist` run them.
SITE_TESTS := tests/test_site.py
DIST_TESTS := tests/install/test_dist.py
NO_FRAMEWORK_FOLDERS := tests $(addprefix --ignore=,tests/jax tests/keras tests/tensorflow tests/torch $(SITE_TESTS) $(DIST_TESTS))
PLAIN_TESTS := $(NO_FRAMEWORK_FOLDERS) -m "not ray and not frameworks"
SLOW_TESTS := $(NO_FRAMEWORK_FOLDERS) -m "not ray and not frameworks and not quick"
FRAMEWORK_FOLDERS := tests --ignore=tests/tensorflow/estimator
FRAMEWORK_TESTS := $(FRAMEWORK_FOLDERS) -m frameworks
SLOW_FRAMEWORK_TESTS := $(FRAMEWORK_FOLDERS) -m "frameworks and not quick"
RAY_TESTS := $(NO_FRAMEWORK_FOLDERS) -m "ray and not frameworks"
ALL_INSTALLED := $(ALL)/.group-test $(ALL)/.group-frameworks $(ALL)/.group-models $(ALL)/.group-ray $(ALL)/.group-tutorial \
                 $(ALL)/.fastai
# $(1): a folder of tests. $(2): its files, without test_ and .py.
test_files = $(patsubst %,tests/$(1)/test_%.py,$(2))

test: test-core test-torch
	@echo "make test: everything passed."

test-core: $(MAIN)/.group-test
	$(call check_engine,$(MAIN)/bin/python)
	$(MAIN)/bin/python $(PYTEST) $(PLAIN_TESTS) $(PYTEST_ARGS)
	@echo "make test-core: everything passed."

test-torch: $(ALL)/.group-test $(ALL)/.group-torch
	$(call check_engine,$(ALL)/bin/python)
	$(ALL)/bin/python $(PYTEST) tests/torch $(PYTEST_ARGS)
	@echo "make test-torch: everything passed."

test-slow: $(MAIN)/.group-test build-fuzzers
	$(call check_engine,$(MAIN)/bin/python)
	$(MAIN)/bin/python $(PYTEST) --tier ci --require-all $(SLOW_TESTS) $(PYTEST_ARGS)
	@echo "make test-slow: everything passed."

# PyTorch's idle threads would spin on the cores that the other processes of the tests need. soak-frameworks keeps the default.
test-torch test-adapters test-frameworks test-oldest soak-released coverage: export OMP_WAIT_POLICY := passive
test-frameworks: $(ALL_INSTALLED)
	$(call check_engine,$(ALL)/bin/python)
	$(CONFINED) $(ALL)/bin/python $(PYTEST) --tier ci --require-all $(SLOW_FRAMEWORK_TESTS) $(PYTEST_ARGS)
	@echo "make test-frameworks: everything passed."

# Pull requests run this selection. It is a part of test-frameworks.
.PHONY: test-adapters
ADAPTER_TESTS := $(call test_files,torch/sharding,checkpoints table_contract training) $(call test_files,keras,fit files) \
                 $(call test_files,tensorflow,checkpoint eager keras_model model_attributes sync_replicas)
test-adapters: $(ALL)/.group-test $(ALL)/.group-frameworks
	$(call check_engine,$(ALL)/bin/python)
	$(CONFINED) $(ALL)/bin/python $(PYTEST) --tier ci --require-all $(ADAPTER_TESTS) -m "not ray" $(PYTEST_ARGS)
	@echo "make test-adapters: everything passed."

# These tests are about threads, signals, processes and our own tools, which no version of NumPy or another dependency affects.
SAME_ON_LOWER_BOUNDS := $(addprefix tests/,benchmarks race soak stress systems typing test_interpreters.py test_latest.py test_tiers.py) \
                        $(call test_files,core,available_memory commits gil held_signals helper_threads many_workers) \
                        $(call test_files,contract,close delivery fork futures logging quorum_order shared_name \
                          signals_and_finalizers sync_replicas_endings sync_replicas_workers) \
                        $(call test_files,targets/process,address apply_order budgets chaos closing crashes dead_clients \
                          dead_servers forks reentrancy)

# CI runs these on the lower bounds, and soak-estimator runs the rest. They cover what we ask of each dependency: NumPy's and
# ml_dtypes' conversions and arithmetic, msgspec's messages, safetensors, cloudpickle, xxhash, click, rich and Prometheus.
LOWER_BOUND_TESTS := $(call test_files,api,string_ids) $(call test_files,cli,demo doctor top) \
                     $(call test_files,contract,argument_types checkpoint_files conversions input_edge_cases keyed \
                       numerical_edge_cases round_contents) \
                     $(call test_files,core,array_files control norms numpy_versions row_updates specs) \
                     $(call test_files,pool,program) $(call test_files,tables,checkpoints initializers optimizers) \
                     $(call test_files,targets/process,messages metrics) $(call test_files,targets/ray,codec) \
                     tests/released/test_formats.py

# `grep` prints each package that installing gradquorum has changed.
.PHONY: test-estimator soak-estimator build-estimator
ESTIMATOR_TESTS := $(addprefix tests/tensorflow/,estimator cluster/test_both_forms.py cluster/test_blocked_steps.py \
                     test_checkpoint.py test_eager.py test_graph.py test_model_attributes.py test_tracing.py)
test-estimator: $(ESTIMATOR)/.group-test
	@! $(ESTIMATOR)/bin/python -m pip freeze | grep --invert-match --line-regexp --fixed-strings --file=- $(ESTIMATOR)/.before
	$(ESTIMATOR)/bin/python -m pip check
	$(call check_engine,$(ESTIMATOR)/bin/python)
	$(ESTIMATOR)/bin/python $(PYTEST) --require-all $(LOWER_BOUND_TESTS) -m "not ray and not frameworks" $(PYTEST_ARGS)
	$(CONFINED) $(ESTIMATOR)/bin/python $(PYTEST) --tier ci --require-all $(ESTIMATOR_TESTS) -m "not ray" $(PYTEST_ARGS)
	@echo "make test-estimator: everything passed."

soak-estimator: $(ESTIMATOR)/.group-test
	$(call check_engine,$(ESTIMATOR)/bin/python)
	$(ESTIMATOR)/bin/python $(PYTEST) --require-all $(PLAIN_TESTS) \
	  $(addprefix --ignore=,$(SAME_ON_LOWER_BOUNDS) $(LOWER_BOUND_TESTS)) $(PYTEST_ARGS)
	$(CONFINED) $(ESTIMATOR)/bin/python $(PYTEST) --tier ci -rfEs tests/tensorflow tests/parity $(ESTIMATOR_TESTS:%=--ignore=%) \
	  -m "not ray" $(PYTEST_ARGS)

test-ray: $(ALL_INSTALLED)
	$(call check_engine,$(ALL)/bin/python)
	$(ALL)/bin/python $(PYTEST) --tier ci --require-all $(RAY_TESTS) $(PYTEST_ARGS)
	@echo "make test-ray: everything passed."

test-newest: $(NEWEST)/.group-test
	$(call check_engine,$(NEWEST)/bin/python)
	$(NEWEST)/bin/python $(PYTEST) --tier ci --require-all tests/race tests/contract/test_signals_and_finalizers.py \
	  -m "not ray and not frameworks and not reference" $(PYTEST_ARGS)
	@echo "make test-newest: everything passed."

soak-newest: $(NEWEST)/.group-test $(NEWEST)/.group-build
	$(call check_engine,$(NEWEST)/bin/python)
	$(NEWEST)/bin/python $(PYTEST) --require-all $(PLAIN_TESTS) $(PYTEST_ARGS)

# Tests of features that this PyTorch lacks are skipped, and listed.
# Without the variable, this Ray looks up the route to a public address when it creates an error outside a cluster.
OLDEST_TESTS ?= tests/torch
test-oldest: $(OLDEST)/.frameworks
	$(call check_engine,$(OLDEST)/bin/python)
	RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 $(OLDEST)/bin/python $(PYTEST) --tier ci -rfEs $(OLDEST_TESTS) $(PYTEST_ARGS)
	@echo "make test-oldest: everything passed."

.PHONY: test-latest
test-latest: export OMP_WAIT_POLICY := passive
test-latest: $(LATEST)/.frameworks
	@$(LATEST)/bin/python -m tests.latest
	$(call check_engine,$(LATEST)/bin/python)
	$(CONFINED) $(LATEST)/bin/python $(PYTEST) --tier ci --require-all $(FRAMEWORK_TESTS) $(PYTEST_ARGS)
	$(LATEST)/bin/python $(PYTEST) --tier ci --require-all $(RAY_TESTS) $(PYTEST_ARGS)
	@echo "make test-latest: everything passed."

test-all: test test-slow test-frameworks test-ray guard
	@echo "make test-all: everything passed."

# The parts that are most likely to find something come first. Give a target more shares if one takes over 45 minutes.
halves = $(foreach target,$(1),$(target):1/2 $(target):2/2)
thirds = $(foreach target,$(1),$(target):1/3 $(target):2/3 $(target):3/3)
RELEASES := $(sort $(basename $(notdir $(wildcard tests/released/old_tests/*.toml))))
SOAK_PARTS := $(RELEASES:%=soak-released-%) soak-plain $(call halves,soak-frameworks soak-ray test-oldest test-latest) soak-estimator \
              soak-newest soak-sanitize soak-threads build-macos test-macos test-windows-cpp $(call halves,test-windows) \
              test-arm $(call thirds,test-arm-python)
soak:
	@$(PYTHON) -m tests.soak.runner $(SOAK_PARTS) $(SOAK_ARGS)

# $(1): the tests to run in the soak tier. $(2): a prefix for the command.
define soak_tests
	$(call check_engine,$(ALL)/bin/python)
	$(2) $(ALL)/bin/python $(PYTEST) --tier soak -p tests.soak.selection --beyond-ci --require-all $(1) $(PYTEST_ARGS)
endef

soak-plain: $(ALL_INSTALLED)
	$(call soak_tests,$(PLAIN_TESTS))

soak-frameworks: $(ALL_INSTALLED)
	$(call soak_tests,$(FRAMEWORK_TESTS),$(CONFINED))

soak-ray: $(ALL_INSTALLED)
	$(call soak_tests,$(RAY_TESTS))

soak-released: $(ALL_INSTALLED) $(ESTIMATOR)/.group-test
	$(call check_engine,$(ALL)/bin/python)
	$(CONFINED) $(ALL)/bin/python -m tests.released.old_tests $(addprefix --release=,$(RELEASE)) $(PYTEST_SPREAD) $(PYTEST_ARGS)

soak-released-%:
	@$(MAKE) --no-print-directory soak-released RELEASE=$*

soak-sanitize: $(SANITIZED)/.group-test
	$(call check_engine,$(INSTRUMENTED))
	$(INSTRUMENTED) $(PYTEST) $(SANITIZER_OPTIONS) $(NATIVE_TESTS) $(PYTEST_ARGS)

soak-threads: $(MAIN)/.package
	$(call cpp_tests,thread,$(LONG_CPP_TESTS))

soak-systems: test-arm test-arm-python test-windows-cpp test-windows build-macos test-macos

# Failed tests do not stop this, because measuring disturbs the tests of imports, memory and signals.
# The fuzzers, the installs and mypy run none of our Python.
.PHONY: coverage coverage-report
MEASURE = env COVERAGE_FILE=$(CURDIR)/build/coverage/data $(ALL)/bin/coverage run --rcfile=tests/measuring/coverage.ini \
          $(PYTEST) -p tests.measuring.tracer --tier ci --tb=line \
          $(addprefix --ignore=tests/,fuzz/test_libfuzzer.py install/test_install.py typing) $(PYTEST_ARGS)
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

# mypy reads PyTorch's types, and the tests of $(MAIN) must run without any framework.
lint: $(ALL)/.group-lint
	$(ALL)/bin/ruff check .
	$(ALL)/bin/ruff format --check .
	$(ALL)/bin/mypy
	$(ALL)/bin/lint-imports --no-logo
	@echo "make lint: nothing to complain about."

docs: $(MAIN)/.group-docs $(MAIN)/.group-test
	NO_MKDOCS_2_WARNING=1 $(MAIN)/bin/mkdocs build
	$(MAIN)/bin/python $(PYTEST) --quiet --tier ci --require-all $(SITE_TESTS) $(PYTEST_ARGS)
	@echo "make docs: open build/site/index.html; for the search, run $(MAIN)/bin/mkdocs serve"

dist: build-dist test-dist
	@echo "make dist: built" dist/*

# The wheel shares the build of $(MAIN), and `make test-newest` compiles the sdist. auditwheel looks for patchelf on the PATH.
build-dist: $(MAIN)/.group-dist
	rm -rf dist build/dist
	$(BUILD) --sdist --wheel --outdir build/dist -Cbuild-dir=build/$(MAIN)
	PATH="$(CURDIR)/$(MAIN)/bin:$$PATH" auditwheel repair --wheel-dir dist build/dist/*.whl
	mv build/dist/*.tar.gz dist

test-dist: $(MAIN)/.group-dist $(MAIN)/.group-test
	$(MAIN)/bin/python -m pytest --quiet --tier ci --require-all $(DIST_TESTS) $(PYTEST_ARGS)

$(ALL)/.torchrec: $(ALL)/.group-frameworks $(ALL)/.group-rivals
	@$(PIP_INSTALL) --no-deps tqdm torchrec==1.8.0 && touch $@

BENCH := $(if $(RIVALS),$(ALL),$(MAIN))
# The trainers' libraries are installed first, because the benchmarks have no network.
WITH_TRAINERS = $(if $(findstring --only,$(BENCH_ARGS)),$(filter trainers real_data,$(BENCH_ARGS)),yes)
bench: $(BENCH)/.package $(if $(RIVALS),$(BENCH)/.group-frameworks $(BENCH)/.group-models $(BENCH)/.group-tutorial $(BENCH)/.torchrec $(BENCH)/.group-ray)
	$(and $(RIVALS),$(WITH_TRAINERS),$(BENCH)/bin/python -c 'from benchmarks.trainers.environment import prepare; prepare()')
	$(if $(RIVALS),$(CONFINED)) $(BENCH)/bin/python -m benchmarks $(BENCH_ARGS)

sanitize: sanitize-cpp sanitize-python
	@echo "make sanitize: everything passed, no reports."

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

# The interpreter is not instrumented, so the sanitizer's runtime is preloaded. So is libstdc++, because the runtime intercepts
# C++ exceptions. Leak detection is off, because the interpreter's leaks would hide ours. PYTHONMALLOC gives each object its own
# bounds. Some tests request more memory than exists, so malloc must return null instead of aborting.
# --capture=sys keeps the sanitizer's reports visible, since they go directly to the file descriptor.
sanitize-python: $(SANITIZED)/.group-test
	$(call check_engine,$(INSTRUMENTED))
	$(INSTRUMENTED) $(PYTEST) $(SANITIZER_OPTIONS) $(DATA_TESTS) $(PYTEST_ARGS)

SANITIZER_OPTIONS := --tier ci --capture=sys -o timeout=600 -m "not reference and not frameworks and not ray" \
                     --ignore=tests/fuzz/test_libfuzzer.py -k "not idle_clients and not 100_readers"

# These tests pass unusual data to the extension: sizes and layouts, and data from many threads, shared memory, damaged files
# and fuzzers.
DATA_FILES := $(call test_files,contract,apply_checks checkpoint_consistency checkpoint_files conversions dense guards \
                input_edge_cases keyed keyed_rounds numerical_edge_cases parameters round_contents staleness_weighted weights zero_copy) \
              $(call test_files,targets/process,checkpoint_files memory misbehaving_clients)
TIMING_FILES := $(call test_files,core,many_workers stats) $(call test_files,tables,folder training)
DATA_TESTS := $(addprefix tests/,core fuzz stress tables install/test_native_*.py) $(TIMING_FILES:%=--ignore=%) $(DATA_FILES)
# `make soak` runs the tests that pass the same data in other orders and with other timing.
NATIVE_TESTS := $(addprefix tests/,contract parity property race) $(DATA_FILES:%=--ignore=%) $(TIMING_FILES) \
                $(call test_files,targets/process,apply_order budgets checkpoints closing dead_clients)

INSTRUMENTED = LD_PRELOAD="$$($(CXX) -print-file-name=libasan.so) $$($(CXX) -print-file-name=libstdc++.so)" \
	ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1 UBSAN_OPTIONS=print_stacktrace=1 PYTHONMALLOC=malloc $(SANITIZED)/bin/python

fuzz: $(MAIN)/.package
	@$(MAIN)/bin/python -m tests.fuzz.libfuzzer --seconds $(FUZZ_SECONDS)
	@echo "make fuzz: nothing found."

guard: $(MAIN)/.package
	@$(MAIN)/bin/python -m benchmarks.instructions $(GUARD_ARGS)
	@echo "make guard: as accepted, or nothing accepted for this compiler."

accept-instructions: $(MAIN)/.package
	@$(MAIN)/bin/python -m benchmarks.instructions --accept

clean:
	rm -rf $(VENVS) build dist .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find src tests benchmarks -type d -name __pycache__ -prune -exec rm -rf {} + 2>/dev/null || true

include tests/systems/systems.mk tests/systems/python.mk

# --- builds without their tests, which .ci/run makes ahead of time ----------------------------------------------------

build-main: $(MAIN)/.group-test $(MAIN)/.group-docs $(MAIN)/.group-dist
build-all: $(ALL_INSTALLED)
build-estimator: $(ESTIMATOR)/.group-test
build-newest: $(NEWEST)/.group-test

build-fuzzers: $(MAIN)/.package
	@$(MAIN)/bin/python -m tests.fuzz.libfuzzer --build-only

build-sanitized: $(MAIN)/.package $(SANITIZED)/.group-test
	$(call build_cpp_tests,address$(comma)undefined,$(CPP_TESTS))
	$(call build_cpp_tests,thread,$(SHORT_CPP_TESTS))
