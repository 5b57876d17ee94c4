"""Training runs of over 5,000 steps on real data, each with a library's own trainer."""
