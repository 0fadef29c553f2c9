"""Fine-tunes a causal language model on a text file with Hugging Face Accelerate. Nothing here is specific to DRIGS."""

import argparse
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from tqdm import tqdm
from transformers import AutoModelForCausalLM, AutoTokenizer

BLOCK_TOKENS = 64
BATCH_SIZE = 2
EVALUATION_BLOCKS = 4


def evaluate(model: torch.nn.Module, batch: torch.Tensor) -> float:
    model.eval()
    with torch.no_grad():
        return float(model(input_ids=batch, labels=batch).loss)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path, help="UTF-8 text to train on")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--output", type=Path, default=Path("finetuned"))
    args = parser.parse_args()

    accelerator = Accelerator()
    set_seed(0, device_specific=True)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokens = torch.tensor(tokenizer(args.text.read_text(encoding="utf-8"), verbose=False).input_ids)
    needed = (EVALUATION_BLOCKS + 1) * BLOCK_TOKENS
    if len(tokens) < needed:
        parser.error(f"{args.text} has {len(tokens)} tokens; at least {needed} are needed")
    blocks = tokens.unfold(0, BLOCK_TOKENS, BLOCK_TOKENS).to(accelerator.device)
    held_out, training = blocks[:EVALUATION_BLOCKS], blocks[EVALUATION_BLOCKS:]

    model = AutoModelForCausalLM.from_pretrained(args.model)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=5e-5))
    loss_before = evaluate(model, held_out)

    model.train()
    for step in tqdm(range(1, args.steps + 1), desc="training", disable=not accelerator.is_main_process):
        batch = training[torch.randint(len(training), (BATCH_SIZE,))]
        loss = model(input_ids=batch, labels=batch).loss
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        if accelerator.is_main_process:
            tqdm.write(f"step {step}: loss {loss.item():.3f}")

    accelerator.print(f"held-out loss: {loss_before:.3f} -> {evaluate(model, held_out):.3f}")
    if accelerator.is_main_process:
        accelerator.unwrap_model(model).save_pretrained(args.output)
        tokenizer.save_pretrained(args.output)
    accelerator.end_training()


if __name__ == "__main__":
    main()
