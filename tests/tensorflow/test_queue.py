"""The queue counts every batch once, with workers that compute their gradients in a `tf.function`."""

import pytest

import gradquorum as gq
from tests.support import TIMEOUT

NUM_BATCHES, NUM_WORKERS = 20, 3


@pytest.mark.parametrize("quorum", ["all-1", "auto"])
def test_keras_embedding_counts_each_batch_once_in_each_epoch(tf, run_thread, quorum):
    keras = pytest.importorskip("keras", minversion="3")
    uses = keras.layers.Embedding(NUM_BATCHES, 1, embeddings_initializer="zeros")
    uses.build((None,))
    optimizer = keras.optimizers.SGD(1.0)

    @tf.function
    def gradient_of(ids):
        with tf.GradientTape() as tape:
            loss = -tf.reduce_sum(uses(ids))
        return tape.gradient(loss, uses.embeddings)

    def work(index):
        with sync.worker(index) as worker:
            for batch in worker.batches():
                worker.apply(gradient_of(tf.constant([batch % NUM_BATCHES])), wait=True)

    def update(total):
        optimizer.apply([tf.IndexedSlices(total.values, total.indices, total.shape)], [uses.embeddings])

    options = {"reduction_type": "SUM", "expected_workers": NUM_WORKERS, "max_per_worker": 1}
    acc = gq.SparseConditionalAccumulator("float32", (NUM_BATCHES, 1), **options)
    with gq.SyncReplicas(acc, quorum, num_workers=NUM_WORKERS, update=update) as sync:
        calls = [run_thread(work, index) for index in range(NUM_WORKERS)]
        acc.wait_for_workers(NUM_WORKERS, timeout=TIMEOUT)
        for num_epochs in 1, 2:
            sync.run(batches=num_epochs * NUM_BATCHES, timeout=TIMEOUT)
            assert uses.embeddings.numpy().ravel().tolist() == [num_epochs] * NUM_BATCHES
    for call in calls:
        call.result()
