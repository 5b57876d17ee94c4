"""The process target: rounds of one server, used by the processes of one machine.

`client` and `server` share only `protocol`. `protocol/messages.py` describes the wire format.
"""
