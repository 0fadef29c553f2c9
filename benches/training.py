"""Trains a small model on the CPU for `first_step.py`. Usage: training.py FRAMEWORK SECONDS."""

import sys
import time
from collections.abc import Callable

Step = Callable[[], object]


def with_torch(kind: str) -> Step:
    import torch

    if kind == "torch":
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


def with_jax() -> Step:
    import jax
    import jax.numpy as jnp

    weights = jnp.ones((64, 64))
    gradient = jax.jit(jax.grad(lambda it: jnp.tanh(it @ it).mean()))
    return lambda: (weights - 0.1 * gradient(weights)).block_until_ready()


def with_sklearn() -> Step:
    from sklearn.datasets import load_digits
    from sklearn.neural_network import MLPClassifier

    model, digits = MLPClassifier(), load_digits()
    return lambda: model.partial_fit(digits.data, digits.target, classes=digits.target_names)


def main(kind: str, seconds: str) -> None:
    step = with_jax() if kind == "jax" else with_sklearn() if kind == "sklearn" else with_torch(kind)
    step()
    first = time.time()
    while time.time() < first + float(seconds):
        step()
        # This stands for the GPU's part of a step.
        time.sleep(0.1)
    print(f"loop {first} {time.time()}")


if __name__ == "__main__":
    main(*sys.argv[1:])
