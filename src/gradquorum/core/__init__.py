"""The round and its arithmetic, the same wherever a round lives. Knows no target and no framework adapter."""
