"""`gradquorum demo`: word vectors trained on real text."""
