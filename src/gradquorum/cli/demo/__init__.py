"""`gradquorum demo`: word vectors trained on real text.

The model is word2vec's skip-gram. A training example is a *pair*: a center word and a nearby context word.

The study (``--study``) compares three *regimes*: waiting for all workers, waiting for a quorum, and asynchronous
training. It runs each regime with several seeds under each *delay model*, which says how the workers are slowed down.
"""
