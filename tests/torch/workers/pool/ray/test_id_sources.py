"""Id sources that are learned from one batch predict the ids of another, for common ways of indexing a batch."""

from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch")
id_sources = pytest.importorskip("gradquorum.torch.workers.pool.ray.id_sources")


def make_batch(size, length):
    def draw(*shape):
        return torch.randint(1, 10**6, shape, generator=generator)

    generator = torch.Generator().manual_seed(size)
    batch = SimpleNamespace(
        labels=draw(size) % 2, fields=draw(size, 5), edges=draw(2, size), mixed=draw(size, 4).float()
    )
    batch.mixed[:, 0] = torch.nan
    batch.pair = [draw(size).int(), draw(size).numpy()]
    batch.text = UserDict(tokens=draw(size, length))
    batch.others = (batch, None, "words", torch.eye(2).to_sparse(), torch.ones(2).bfloat16(), torch.tensor(3), int)
    return batch


WAYS = {
    "tensor": lambda batch: batch.pair[0],
    "array": lambda batch: batch.pair[1],
    "column": lambda batch: batch.fields[:, 3],
    "columns": lambda batch: batch.fields[:, 1:3],
    "chosen columns": lambda batch: batch.fields[:, [4, 0]],
    "row": lambda batch: batch.edges[1],
    "column of floats": lambda batch: batch.mixed[:, 2:3].long(),
    "fields in one table": lambda batch: batch.fields + torch.arange(5) * 10**6,
    "all but the last token": lambda batch: batch.text["tokens"][:, :-1],
    "tokens plus one": lambda batch: batch.text["tokens"] + 1,
    "transposed": lambda batch: batch.text["tokens"].T,
    "joined": lambda batch: torch.cat([batch.pair[0], batch.edges[0]]),
}


def learn(way):
    batch = make_batch(32, 20)
    return id_sources.find_sources(id_sources.arrays_in(batch), np.asarray(way(batch)).astype(np.int64).ravel())


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_sources_give_the_ids_of_a_batch_of_another_size(way):
    batch = make_batch(19, 23)
    found = np.concatenate([source.read(id_sources.arrays_in(batch)) for source in learn(way)])
    np.testing.assert_array_equal(np.unique(found), np.unique(np.asarray(way(batch))))


def test_hashed_ids_have_no_source():
    assert learn(lambda batch: batch.fields * 31 % 1009) == []


@pytest.mark.parametrize("batch", [None, {"fields": torch.arange(3)}, {"fields": torch.ones(4, 9)}])
def test_batch_of_another_structure_gives_no_ids(batch):
    [source] = learn(lambda batch: batch.fields[:, 1:3] + torch.tensor([0, 7]))
    assert source.read(id_sources.arrays_in(batch)).size == 0
