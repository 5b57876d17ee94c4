"""A worker of a pool, wherever it runs, and its messages. It answers each request once, in order."""

from __future__ import annotations

import contextlib
import gc
import random
import sys
import traceback
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.pickling import PLAIN, Dialect, Packer, unpack
from gradquorum.pool.program import Copy, Outline, Survey, Update
from gradquorum.pool.script import clear_script
from gradquorum.pool.sources import IMPORTER, LateImport, Source

_GARBAGE_BYTES = 1 << 24
"""In the chief's process a collection is slow, so it waits until jobs of this total size have been dropped."""


class Task(NamedTuple):
    """One batch of a step."""

    seed: tuple[int, int, int]
    """The pool's seed, the step's number and the slot."""
    local_step: int
    """The round's step, which only the pool knows."""
    weight: float
    batch: bytes
    is_suspect: bool = False
    """Whether a worker has died of it."""

    @property
    def slot(self) -> int:
        """Its place in the step, and its `worker` in the round."""
        return self.seed[2]


class Parcel:
    """Bytes that many workers need. Each gets them once; on Ray, each node.

    Attributes:
        content: packed objects. For a worker in this process, a job may also be given as it is.
        dialect: for a job, the chief's counterpart of `AbstractJob.dialect`.
        reference: where Ray keeps them, once they have been sent.
    """

    def __init__(self, content: Any, dialect: Dialect = PLAIN) -> None:
        self.dialect = dialect
        self.content = content
        self.reference: Any = None

    def __reduce__(self) -> tuple[Any, ...]:
        return Parcel, (self.content,)


class Request(NamedTuple):
    """What a worker is to do, in this order. Without any of it, it only answers."""

    job: Parcel | None
    """Packed objects, the last of which is the `AbstractJob` for this task and later ones."""
    parcels: dict[Hashable, Parcel]
    task: Task | None
    program: Outline | Update | None = None
    """An outline comes with a job. An update comes alone, and continues the request that a survey has answered."""
    further: Sequence[Task] = ()
    """More tasks of the same step. The worker may stop before any of them."""


class WorkerTraceback(Exception):
    """The cause of an error that a worker has raised: its traceback there."""


class Failure(NamedTuple):
    """An exception on its way to the chief."""

    error: bytes
    text: str

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        """Pack an exception, also one whose class cannot be made from its `args`, or whose parts do not pickle."""
        text, kind = "".join(traceback.format_exception(error)), type(error)
        for form in (error, _Bare(kind, error.args, vars(error)), _Bare(kind, (str(error),), {})):
            with contextlib.suppress(Exception):
                if str(unpack(Packer(stays_here=True).add(form, "error").finish())[0]) == str(error):
                    return cls(Packer().add(form, "error").finish(), text)
        return cls(Packer().add(RuntimeError(f"{kind.__name__}: {error}"), "error").finish(), text)

    def rebuild(self) -> BaseException:
        """Return the exception, with the worker's traceback as its cause."""
        try:
            error: BaseException = unpack(self.error)[0]
        except Exception:  # its class is one that only the worker has
            error = RuntimeError(self.text.rstrip().rpartition("\n")[2])
        error.__cause__ = WorkerTraceback(f"\n{self.text}")
        return error


class _Bare(NamedTuple):
    """Pickles as an exception whose constructor is not called."""

    kind: type[BaseException]
    args: tuple[Any, ...]
    attributes: dict[str, Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.kind.__new__, (self.kind, *self.args), self.attributes


class Answer(NamedTuple):
    """The result of a task, or what was raised."""

    result: bytes | None = None
    spoiled: Sequence[Hashable] = ()
    """The keys of the parcels that this worker needs again, because the task has changed what they set."""
    failure: Failure | BaseException | None = None
    survey: Survey | None = None
    """If there is one, the request waits for the chief's update."""
    starts_over: bool = False
    """Whether the task was stopped by a `LateImport`, and must be sent again with its job."""
    sources: dict[str, Source] | None = None
    """The sources of modules that the worker has imported, and the chief has not."""
    earlier: Sequence[Answer] = ()
    """The answers to the request's tasks before this one. After a failure their gradients may not have been offered."""


class AbstractJob(ABC):
    """What a worker does with each batch of one loop."""

    def receive(self, key: Any, content: bytes) -> None:
        """Take a parcel in."""
        raise AssertionError(f"this job has no parcel {key!r}")

    def dialect(self) -> Dialect:
        """Return how the variables of the user's modules are pickled."""
        return PLAIN

    def reusable(self) -> object:
        """Return what must stay alive until the next job is loaded, for that job to reuse. The rest is freed before."""
        return None

    def together(self, tasks: Sequence[Task]) -> contextlib.AbstractContextManager[int]:
        """Surround the tasks of one request, and yield how many of them may be run. Offers may wait for its end."""
        return contextlib.nullcontext(len(tasks))

    @abstractmethod
    def run(self, task: Task) -> Answer:
        """Compute a batch's gradient, and offer it."""


class Worker:
    """Runs the tasks of its latest job."""

    owns_process = False
    """Whether this process is a worker of another's pool."""

    def __init__(self) -> None:
        self._job: Any = None
        self._program = Copy()
        self._waiting: Request | None = None
        """The request whose job is being loaded."""
        self._load_error: Exception | None = None
        self._earlier: list[Answer] = []
        """The answers to the tasks of this request before the present one."""
        self._num_modules = 0
        self._garbage_bytes = 0
        self._is_remote = False

    def handle(self, request: Request) -> Answer:
        """Carry a request out. After a failure the job must be sent again."""
        try:
            if request.job is None and request.program is None:
                return self._run(request)
            return self._prepare(request)
        except LateImport:
            return Answer(starts_over=True)
        except BaseException as error:
            return Answer(failure=error, earlier=self._earlier)
        finally:
            self._earlier = []

    def _run(self, request: Request) -> Answer:
        with IMPORTER.watching(self._program.unsurveyed):
            for key, parcel in request.parcels.items():
                self._job.receive(key, parcel.content)
            if request.task is None:
                return Answer()
            with self._job.together([request.task, *request.further]) as num_tasks:
                answer: Answer = self._job.run(request.task)
                for task in request.further[: num_tasks - 1]:
                    # Each task must begin with the chief's state. What is lacking comes with the next request.
                    if any(key not in request.parcels for key in answer.spoiled):
                        break
                    for key, parcel in request.parcels.items():
                        if key in answer.spoiled:
                            self._job.receive(key, parcel.content)
                    self._earlier.append(answer)
                    answer = self._job.run(task)
        return answer._replace(earlier=self._earlier)

    def _prepare(self, request: Request) -> Answer:
        """Load a job or take an update in. Once the program is the chief's, do the rest of the job's request."""
        news = request.program
        if isinstance(news, Update):
            assert self._waiting is not None
            request = self._waiting
            self._program.delete(news.deleted)
            self._program.assign(news.definitions, self._dialect())
            if news.definitions:  # The job may hold the functions that these have replaced.
                self._load(request)
            self._program.assign(news.values, self._dialect())
            if self._load_error is not None:
                self._load(request)
        else:
            self._waiting = request
            if news is not None:
                self._program.begin(news)
            self._load(request)
        if survey := self._program.survey(self._dialect()):
            return Answer(survey=survey)
        self._waiting = None
        if self._load_error is not None:
            raise self._load_error
        return self._run(request)

    def _dialect(self) -> Dialect:
        if isinstance(self._job, AbstractJob):
            return self._job.dialect()
        return PLAIN

    def _load(self, request: Request) -> None:
        """Replace the job. An error waits, because an update may bring what is missing."""
        assert request.job is not None
        reusable = self._job and self._job.reusable()
        self._free_job()
        if isinstance(request.job.content, bytes):
            self._garbage_bytes += len(request.job.content)
        try:
            self._job = _unpack_job(request.job.content)
        except Exception as error:
            self._load_error = error
        del reusable

    def _free_job(self) -> None:
        """Free the job now. It has cycles, and Python's collector counts objects, not their bytes or open files."""
        had_job = self._job is not None or self._load_error is not None
        self._job = None
        self._load_error = None
        if not self._is_remote:
            if self._garbage_bytes > _GARBAGE_BYTES:
                self._garbage_bytes = 0
                gc.collect()
            return
        self._program.release_job()
        clear_script()
        if had_job:
            gc.collect()
        if len(sys.modules) > self._num_modules:
            # What imports have made stays, and looking through it would take most of each collection's time.
            self._num_modules = len(sys.modules)
            gc.freeze()

    def handle_remotely(self, request: Request) -> Answer:
        """Carry a request out for a chief in another process."""
        Worker.owns_process = True
        self._is_remote = True
        answer = self.handle(request)
        if sources := self._program.new_sources():
            answer = answer._replace(sources=sources)
        for stream in sys.stdout, sys.stderr:  # a worker ends by being killed
            with contextlib.suppress(Exception):
                stream.flush()
        return (
            answer._replace(failure=Failure.of(answer.failure)) if isinstance(answer.failure, BaseException) else answer
        )


def _unpack_job(content: bytes | AbstractJob) -> Any:
    try:
        return content if isinstance(content, AbstractJob) else unpack(content)[-1]
    except (ImportError, AttributeError) as error:
        raise InvalidArgumentError(
            f"expected code that the workers can import, got {type(error).__name__}: {error}. Install "
            "that module where they run, or send it along with cloudpickle.register_pickle_by_value(module)"
        ) from error


@contextlib.contextmanager
def seeded(task: Task, *, restores: bool) -> Iterator[None]:
    """Seed the global generators for a batch. In the chief's process it `restores` them afterwards."""
    torch = sys.modules.get("torch")
    with contextlib.ExitStack() as stack:
        if restores:
            stack.callback(random.setstate, random.getstate())
            stack.callback(np.random.set_state, np.random.get_state())
            if torch is not None:
                stack.callback(torch.set_rng_state, torch.get_rng_state())
        # Three numbers: with one, the three Mersenne Twisters would draw the same bits.
        for_torch, for_numpy, for_random = np.random.SeedSequence(task.seed).generate_state(3).tolist()
        if torch is not None:
            torch.default_generator.manual_seed(for_torch)
        np.random.seed(for_numpy)
        random.seed(for_random)
        yield
        IMPORTER.check()  # This is the last moment before the gradient is offered.
