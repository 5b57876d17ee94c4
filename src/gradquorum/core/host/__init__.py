"""A round joined to its engine. Every target hosts its rounds in `RoundHost`."""
