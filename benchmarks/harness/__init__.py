"""What the benchmarks share to start processes, time them and report. It imports no benchmark."""
