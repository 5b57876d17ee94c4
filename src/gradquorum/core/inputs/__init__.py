"""Validation of user input. The layers above this package assume valid input.

The parameters `what` and `where` are prefixes for error messages. `what` names the argument. `where` names the member,
and may be empty. An array is *borrowed* if it shares the caller's memory.
"""
