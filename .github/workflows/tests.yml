name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # These are the first checks of a change. scheduled.yml runs all of .ci/run.
  linux:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        targets: [lint test-optimizers sanitize-cpp, test-workers]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install Clang, its fuzzer and WordNet
        run: sudo apt-get update && sudo apt-get install --yes clang libclang-rt-dev wordnet-base
      - name: Install PyTorch's CPU build
        run: |
          make .venv-all/.interpreter
          pipx run uv pip install --python .venv-all --torch-backend cpu --group torch
      - name: Allow the network namespace in which TensorFlow's tests run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make --keep-going ${{ matrix.targets }} GPU_TESTS= # PyTorch's CPU build has no Triton.

  others:
    strategy:
      fail-fast: false
      matrix:
        runner: [windows-2022, macos-15]
        python: ["3.11", "3.15"] # One of each wheel: from 3.12 on, the extension is built for the stable ABI.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash # It stops at the first command that fails, on Windows too.
    env:
      SKBUILD_CMAKE_DEFINE: GRADQUORUM_PYTHON=ON # Without the native engine the install fails.
      OMP_WAIT_POLICY: passive # PyTorch's idle threads would spin on the cores that the other tests need.
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Choose the runner's MinGW
        if: runner.os == 'Windows'
        run: echo CXX=g++ >> "$GITHUB_ENV"
      - name: Install
        run: |
          python -m pip install --upgrade "pip>=25.1"
          python -m pip install ".[cli]" --group test --group torch
      # The folders are those of SYSTEM_TESTS in make/systems.mk. JAX and TensorFlow are not installed here.
      - run: python -m pytest -n auto --tier ci tests --ignore=tests/jax --ignore=tests/keras --ignore=tests/tensorflow
