"""The hard cases for `gradquorum run` under `DistributedDataParallel`."""
