"""Adapters that let `tests.parity.replay` drive our TensorFlow classes (the *facade*) in each execution mode."""

import functools
import types
import uuid

import numpy as np

import gradquorum as gq
from tests.parity.programs import from_plain, to_plain
from tests.parity.replay import TensorFlowAdapter, TensorFlowGraphs


def entry_of(program, result):
    """Convert the result of `take_grad` to plain data."""
    arrays = [np.asarray(array) for array in (result if program.kind == "sparse" else [result])]
    if program.kind == "dense":
        return {"values": to_plain(arrays[0])}
    return {"ids": arrays[0].tolist(), "values": to_plain(arrays[1]), "shape": arrays[2].tolist()}


def arguments_of(program, step):
    """Return the arguments for `apply_grad`, except for `local_step`."""
    values = from_plain(program.dtype, step["values"])
    if program.kind == "dense":
        return [values]
    shape = step["grad_shape"]
    return [np.array(step["ids"], np.int64), values, None if shape is None else np.array(shape, np.int64)]


def classes_on(gqtf, target):
    """Return both accumulator classes, with a target filled in."""
    kinds = gqtf.SparseConditionalAccumulator, gqtf.ConditionalAccumulator
    return types.SimpleNamespace(**{kind.__name__: functools.partial(kind, target=target) for kind in kinds})


def tensorflows_eager_accumulator(tf, dtype, **options):
    """Return TensorFlow's dense accumulator. Without a shared name, it makes a later `tf.random.set_seed` abort."""
    return tf.compat.v1.ConditionalAccumulator(dtype, shared_name=uuid.uuid4().hex, **options)


class _Facade:
    """The base of all adapters. The facade returns no receipts, so a gradient was accepted if the count increased."""

    _before = 0

    def apply(self, step):
        self._before = self.count()
        entry = self._entry(step, lambda: self._apply(step))
        if "error" not in entry:
            entry["status"] = "accepted" if self.count() == self._before + 1 else "stale"
        return entry

    def take(self, step):
        result = []
        entry = self._entry(step, lambda: result.append(self._take(step)))
        return {**entry, **(entry_of(self._program, result[0]) if result else {})}

    def set_step(self, step):
        return self._entry(step, lambda: self._set_step(step))

    def _entry(self, step, call):
        entry = {}
        try:
            call()
        except self._errors as error:
            entry = {"error": str(error), "kind": gq.InvalidArgumentError}
        return {**entry, "step": self.global_step(step)}


class EagerFacade(_Facade):
    def __init__(self, tf, gqtf, program, target=None):
        self._program = program
        self._errors = tf.errors.InvalidArgumentError
        self._tf = tf
        name = "SparseConditionalAccumulator" if program.kind == "sparse" else "ConditionalAccumulator"
        arguments = {"shape": program.shape, "reduction_type": program.reduction}
        self.acc = getattr(gqtf, name)(program.dtype, **arguments, target=target)
        self._static = (
            tensorflows_eager_accumulator(tf, program.dtype, **arguments) if program.kind == "dense" else None
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.acc.accumulator_ref.close()

    def global_step(self, _):
        return self.acc.accumulator_ref.global_step

    def count(self):
        return int(self.acc.num_accumulated())

    def _apply(self, step):
        arguments, local_step = arguments_of(self._program, step), np.array(step["local_step"], np.int64)
        try:
            return self.acc.apply_grad(*arguments, local_step=local_step)
        except self._errors:
            raise
        except ValueError as error:  # In eager mode, TensorFlow raises this for a static shape mismatch.
            try:
                self._static.apply_grad(*arguments, local_step=step["local_step"])
            except ValueError as theirs:
                assert str(error) == str(theirs)
                words = _error_message(lambda: self.acc.accumulator_ref.apply_grad(*arguments, local_step=local_step))
                raise self._errors(None, None, words) from error
            raise

    def _take(self, step):
        return self.acc.take_grad(step["num_required"])

    def _set_step(self, step):
        self.acc.set_global_step(step["step"])


def _error_message(call):
    try:
        call()
    except gq.InvalidArgumentError as error:
        return str(error)
    raise AssertionError("accepted")


class FunctionFacade(EagerFacade):
    """Runs each operation in a `tf.function` that is traced with unknown shapes."""

    def __init__(self, tf, gqtf, program, target=None):
        super().__init__(tf, gqtf, program, target)
        any_int, any_values = tf.TensorSpec(None, tf.int64), tf.TensorSpec(None, tf.as_dtype(program.dtype))
        acc = self.acc

        def apply(*arguments):
            acc.apply_grad(*arguments[:-1], local_step=arguments[-1])

        def set_step(step):
            acc.set_global_step(step)

        gradient = [any_values] if program.kind == "dense" else [any_int, any_values]
        self._function = tf.function(apply, input_signature=[*gradient, any_int])
        self._shaped = tf.function(apply, input_signature=[*gradient, any_int, any_int])
        self._taking = tf.function(acc.take_grad, input_signature=[tf.TensorSpec([], tf.int32)])
        self._setting = tf.function(set_step, input_signature=[tf.TensorSpec([], tf.int64)])
        self._counting = tf.function(acc.num_accumulated, input_signature=[])

    def count(self):
        return int(self._counting())

    def _apply(self, step):
        arguments = [argument for argument in arguments_of(self._program, step) if argument is not None]
        function = self._shaped if len(arguments) == 3 else self._function
        function(*arguments, np.array(step["local_step"], np.int64))

    def _take(self, step):
        return self._taking(np.int32(step["num_required"]))

    def _set_step(self, step):
        self._setting(np.int64(step["step"]))


class FacadeGraphs(TensorFlowGraphs):
    """Builds one graph with our classes for each configuration."""

    def __init__(self, tf, gqtf):
        super().__init__(tf, gqtf)

    def adapter(self, program):
        theirs = super().adapter(program)
        return GraphFacade(self._tf, program, theirs)


class ServerGraphs(FacadeGraphs):
    """Builds a new graph for each program, because a new session does not reset an accumulator on a server."""

    def __init__(self, tf, gqtf, target):
        super().__init__(tf, classes_on(gqtf, target))

    def adapter(self, program):
        self._graphs.clear()
        return super().adapter(program)


class GraphFacade(_Facade):
    """Runs the facade in a session, where its global step cannot be queried."""

    def __init__(self, tf, program, driver: TensorFlowAdapter):
        self._program = program
        self._driver = driver
        self._errors = tf.errors.InvalidArgumentError

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._driver.__exit__()

    def global_step(self, step):
        return step["step"]

    def count(self):
        return self._driver.count()

    def _apply(self, step):
        arguments = [argument for argument in arguments_of(self._program, step) if argument is not None]
        name = "apply_shaped" if len(arguments) == 3 else "apply"
        self._driver._run(name, *arguments, np.array(step["local_step"], np.int64))

    def _take(self, step):
        return self._driver._run("take", step["num_required"])

    def _set_step(self, step):
        self._driver._run("set_step", step["step"])


def mark(token):
    """Mark a run token, as the graph does once the round is delivered."""
    from gradquorum.tensorflow.callbacks import run_finalizers

    token[0] = run_finalizers._MARKED
