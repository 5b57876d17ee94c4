"""Feature detection for the installed PyTorch."""

import torch


def adagrad_steps_added_groups():
    """Return whether Adagrad creates state for a group from `add_param_group`. Older versions do not."""
    first, added = (torch.zeros(1, requires_grad=True) for _ in range(2))
    optimizer = torch.optim.Adagrad([first])
    optimizer.add_param_group({"params": [added]})
    added.sum().backward()
    try:
        optimizer.step()
    except KeyError:
        return False
    return True
