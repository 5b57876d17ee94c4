"""Wrong usage: each marked line is an error that mypy --strict must find (and no other)."""

import numpy as np

import gradquorum as gq

acc = gq.SparseConditionalAccumulator("float32", (5, 2))
gq.SparseConditionalAccumulator("float32", order="random")  # wrong
gq.SparseConditionalAccumulator("float32", reduction_type="AVERAGE")  # wrong
gq.SparseConditionalAccumulator("float32", None, None, "name", "MEAN", "local")  # wrong
gq.SparseConditionalAccumulator("float32", staleness="strikt")  # wrong
gq.Weighted("invers")  # wrong
acc.take_grad("2")  # wrong
acc.take_grad(2, None, 1.0)  # wrong
acc.apply_grad([0], np.ones((1, 2)), None, 0, None, "worker")  # wrong
acc.global_step = 3  # wrong
number: str = acc.num_accumulated()  # wrong
acc.accumulator_ref  # wrong  # noqa: B018
gq.ConditionalAccumulator("float32").take_indexed_slices_grad(1)  # wrong
gq.AccumulatorGroup([gq.DenseSpec("float32", (1,))])  # wrong
gq.SparseConditonalAccumulator("float32")  # wrong: no such name
gq.Server().accumulator("float32", ordr="worker")  # wrong
gq.Server().accumulator("float32", dense=True, order="random")  # wrong
gq.Server().group({"bias": gq.DenseSpec("float32", (1,))}, ordr="worker")  # wrong
gq.SparseConditionalAccumulator(32)  # wrong
gq.SparseConditionalAccumulator("float32", 5)  # wrong
gq.SparseConditionalAccumulator("float32", target=8080)  # wrong
acc.apply_grad({0, 1}, np.ones((2, 2)))  # wrong
acc.apply_grad([0], None)  # wrong
acc.apply_indexed_slices_grad(np.ones((5, 2)))  # wrong
gq.ConditionalAccumulator("float32").apply_grad({"bias": [1.0]})  # wrong
gq.SparseSpec(32)  # wrong
gq.DenseSpec("float32", 5)  # wrong
gq.shared_table(2.5, "float32")  # wrong
gq.SyncReplicas(acc, 1, num_workers=1, update=0.1)  # wrong
