"""`RoundHost`, which connects an accumulator's state machine (`Round`) to the code that sums its gradients."""
