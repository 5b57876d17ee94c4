"""A framework-independent pool of workers that compute the gradients of batches.

Terms used in this package and in `gradquorum.torch.workers.pool`:

* The *chief* is the user's process. It runs the training loop and sends batches to the workers.
* A *backend* starts the workers and exchanges messages with them. They are local processes or Ray actors.
* A *job* is the code and data that a worker needs for one training loop, such as the model and the loss function.
* A *task* is one batch of a step, and its *slot* is its index within the step.
* The *script* is the chief's `__main__` module.
* A *parcel* is serialized data that many workers need, such as the job or a model's buffer. Each worker gets it once.
"""
