"""Our embedding modules, and two functions that speed up the embeddings of an ordinary model."""
