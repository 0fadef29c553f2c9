"""Converts a GPT-2 model of the Hugging Face Hub for llama.cpp, without PyTorch. Usage: gpt2_gguf.py MODEL FILE"""

import json
import sys
from pathlib import Path

import gguf
import huggingface_hub
import numpy
import safetensors.numpy

name, output = sys.argv[1:]
directory = Path(huggingface_hub.snapshot_download(name, allow_patterns=["config.json", "model.safetensors", "tokenizer.json"]))
config, tokenizer = (json.loads((directory / it).read_text()) for it in ("config.json", "tokenizer.json"))
writer = gguf.GGUFWriter(output, "gpt2")
writer.add_block_count(config["n_layer"])
writer.add_context_length(config["n_ctx"])
writer.add_embedding_length(config["n_embd"])
writer.add_feed_forward_length(4 * config["n_embd"])
writer.add_head_count(config["n_head"])
writer.add_layer_norm_eps(config["layer_norm_epsilon"])
writer.add_tokenizer_model("gpt2")
writer.add_tokenizer_pre("gpt-2")
vocabulary = tokenizer["model"]["vocab"]
writer.add_token_list(sorted(vocabulary, key=vocabulary.get))
writer.add_token_merges([it if isinstance(it, str) else " ".join(it) for it in tokenizer["model"]["merges"]])
writer.add_bos_token_id(config["bos_token_id"])
writer.add_eos_token_id(config["eos_token_id"])

names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.GPT2, config["n_layer"])
for key, tensor in safetensors.numpy.load_file(directory / "model.safetensors").items():
    # These are attention masks, not weights.
    if key.endswith((".attn.bias", ".attn.masked_bias")):
        continue
    # GPT-2 stores the matrices of its layers transposed.
    is_layer = ".c_" in key and tensor.ndim == 2
    stored = numpy.ascontiguousarray(tensor.T, numpy.float16) if is_layer else tensor
    writer.add_tensor(names.get_name(key, try_suffixes=(".weight", ".bias")), stored)
writer.write_header_to_file()
writer.write_kv_data_to_file()
writer.write_tensors_to_file()
writer.close()
