"""Does one training step of a small model on the CPU, for `first_step.py`. Usage: training.py KIND."""

import importlib
import sys
import time
from collections.abc import Callable

Step = Callable[[], object]


def with_torch(kind: str) -> Step:
    import torch

    if kind == "sweep":
        model, batch = torch.nn.Linear(64, 64), torch.rand(8, 64)
    else:
        from transformers import GPT2Config, GPT2LMHeadModel

        config = GPT2Config(n_layer=1, n_head=2, n_embd=32, vocab_size=100, bos_token_id=0, eos_token_id=0, use_cache=False)
        model, batch = GPT2LMHeadModel(config), torch.randint(100, (2, 16))
    optimizer = torch.optim.AdamW(model.parameters())
    forward = torch.compile(model) if kind == "compile" else model

    def step() -> None:
        optimizer.zero_grad()
        forward(batch)[0].square().mean().backward()
        optimizer.step()

    return step


def with_cython() -> Step:
    kernel, numpy = importlib.import_module("kernel"), importlib.import_module("numpy")
    return lambda: kernel.scale(numpy.ones(64).sum())


def with_sklearn() -> Step:
    from sklearn.datasets import load_digits
    from sklearn.neural_network import MLPClassifier

    model, digits = MLPClassifier(), load_digits()
    return lambda: model.partial_fit(digits.data, digits.target, classes=digits.target_names)


def main(kind: str) -> None:
    if kind == "sweep":
        with_cython()()
    others = {"sklearn": with_sklearn, "cython": with_cython}
    step = others[kind]() if kind in others else with_torch(kind)
    step()
    print(f"first step {time.time()}")


if __name__ == "__main__":
    main(*sys.argv[1:])
