"""Our embedding modules, and two functions that speed up the embeddings of an ordinary model.

`sparsify` keeps the gradients of ordinary embeddings sparse. `fuse` makes an `EmbeddingBag` with ``sparse=True`` return
coalesced gradients.
"""
