"""Direct connections, which carry the calls of a training step to our actors. A call through Ray costs far more.

A direct call runs the same method as a call through Ray, and runs it once. Whatever a connection cannot do, Ray does:
it carries the call if there is no idle connection or the message has no wire form, and it finishes a call whose
connection breaks. So a call is lost only if its actor dies, and only Ray decides that.

A connection carries one call at a time. Calls on different connections, or through Ray, arrive in any order.

* `frames`: the methods and types that a connection can carry, and their encoding.
* `listener`: the actor's side.
* `handle`: the caller's side, which is an actor handle with a pool of connections.
"""
