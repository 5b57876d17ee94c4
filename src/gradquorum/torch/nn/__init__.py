"""Our embedding modules, and `sparsify` and `fuse`, which speed up the embeddings of an ordinary model."""
