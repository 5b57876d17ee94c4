"""The accumulator's state machine and arithmetic, which are the same for threads, server processes and Ray.

The subpackages share these terms, besides those of the glossary in ``docs/api.md``:

* A *spec* is the configuration of an accumulator or of a member. A plain accumulator has one member without a name.
* Several accumulator objects can share one state. A *handle* identifies one of these objects.
* A gradient's *lag* is `global_step` minus its `local_step`. A *late* gradient has a positive lag.
* Each member has a *reducer*, which does its arithmetic in the *accumulate dtype*. The reducer turns each gradient into
  a *block*. A sparse block holds sorted, unique ids and their rows.
* A *log* is the list of one round's gradients. Each entry is a *contribution*, with one block for each member.
* *Compaction* replaces the oldest entries of a log by their sum, the *merged prefix*, to save memory.
* The *open* round is still collecting gradients. At the quorum, it is *detached*. It is *delivered* when a take returns
  its result.
"""
