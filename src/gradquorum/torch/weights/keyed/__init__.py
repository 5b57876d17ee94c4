"""The weight of a module that owns a keyed table, and the copies that its `state_dict` hands out."""

from gradquorum.torch.weights.keyed.weight import KeyedWeight as KeyedWeight  # Stored pickles look for it here.
