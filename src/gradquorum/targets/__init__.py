"""The places where a round can live: this process, a server on this machine, or a Ray cluster."""
