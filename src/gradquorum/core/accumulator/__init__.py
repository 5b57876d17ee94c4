"""`AccumulatorCore`, which connects an accumulator's state to the code that sums the accumulator's gradients."""
