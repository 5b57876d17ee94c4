"""Two ranks that get their gradients from `torch.distributed.autograd`, with PyTorch's wrapper and with ours."""

import os

import common
import torch
import torch.distributed as dist
from torch.distributed import autograd, rpc

import gradquorum.torch as gqt


def work():
    os.environ["TP_SOCKET_IFNAME"] = "lo"
    options = rpc.TensorPipeRpcBackendOptions(init_method=f"file://{os.getcwd()}/rpc", _transports=["uv"])
    rpc.init_rpc(str(dist.get_rank()), rank=dist.get_rank(), world_size=common.NUM_RANKS, rpc_backend_options=options)
    models = torch.nn.ModuleList()
    for kind in torch.nn.parallel.DistributedDataParallel, gqt.DistributedDataParallel:
        model = kind(common.Classifier())
        models.append(model.module)
        for batch in list(common.batches())[:3]:
            with autograd.context() as context:
                autograd.backward(context, [model(**batch)])
                gradients = autograd.get_gradients(context)
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter -= gradients[parameter]
    rpc.shutdown()
    common.save(models)


assert common.fork_ranks(work, "store") == [0, 0]
