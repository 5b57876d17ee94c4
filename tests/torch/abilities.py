"""What the installed PyTorch can do by itself."""

import torch


def adagrad_steps_added_groups():
    """Tell whether Adagrad makes the state of a group that is added. Older ones do not."""
    first, added = (torch.zeros(1, requires_grad=True) for _ in range(2))
    optimizer = torch.optim.Adagrad([first])
    optimizer.add_param_group({"params": [added]})
    added.sum().backward()
    try:
        optimizer.step()
    except KeyError:
        return False
    return True
