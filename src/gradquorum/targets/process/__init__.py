"""The process target: rounds of one server, used by the processes of one machine.

`client` and `server` share only `protocol`. `docs/internals.md` describes the wire format.
"""
