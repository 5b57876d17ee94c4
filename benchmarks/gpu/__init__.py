"""The benchmarks on a GPU. `make bench-gpu` runs them, and `docs/gpu.md` has their figures."""
