"""The benchmarks, one folder each. `python -m benchmarks --help` lists them."""
