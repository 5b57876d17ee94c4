"""python -m benchmarks.gpu [--only NAME ...] [--tiny]

Each benchmark is a module of this package with a function `run(device, is_tiny)`, which prints its table.
"""

import argparse
import importlib
import platform
import sys

from gradquorum.core import gpu

BENCHMARKS = ["rounds", "tables"]


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu")
    parser.add_argument("--only", nargs="+", choices=BENCHMARKS, default=BENCHMARKS)
    parser.add_argument("--tiny", action="store_true", help="only check that the benchmarks run")
    options = parser.parse_args()
    if reason := gpu.why_unavailable():
        sys.exit(f"benchmarks.gpu: {reason}")
    import torch
    import triton

    device = gpu.current_device()
    name = "Triton's interpreter, whose times mean nothing" if gpu.is_simulated else torch.cuda.get_device_name(device)
    print(f"{name}; Python {platform.python_version()}, PyTorch {torch.__version__}, Triton {triton.__version__}")
    for benchmark in options.only:
        print(f"\n{benchmark}", flush=True)
        importlib.import_module(f"benchmarks.gpu.{benchmark}").run(device, options.tiny)


if __name__ == "__main__":
    main()
