"""The messages between handles, the coordinator and the shards."""
