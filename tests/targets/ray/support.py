"""A session without a cluster."""

from types import MethodType, SimpleNamespace

from gradquorum.targets.ray.client.session import Client


def stand_in(**members):
    """Return a session of these members, which calls and retries as a real one does."""
    client = SimpleNamespace(**members)
    for method in (Client.call, Client.attempt, Client.retry):
        setattr(client, method.__name__, MethodType(method, client))
    return client
