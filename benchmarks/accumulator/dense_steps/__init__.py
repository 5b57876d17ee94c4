"""Training steps with dense parameters, on a server and on Ray."""
