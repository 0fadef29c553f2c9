"""A small OpenAI-compatible chat server for a Hugging Face model. Needs torch and transformers.

    drigs submit --model smol --sleep-after 10m --ready-path /health --files server.py -- \\
        python3 server.py HuggingFaceTB/SmolLM2-135M-Instruct

It generates one reply at a time. It listens on loopback only, and leaves authentication to the DRIGS gateway.
"""

import argparse
import json
import os
import threading
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import jinja2
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

MAX_REQUEST_BYTES = 1 << 20
DEFAULT_MAX_TOKENS = 512


@dataclass
class ChatRequest:
    prompt: list[int]
    max_tokens: int
    temperature: float
    stream: bool


class Model:
    def __init__(self, name: str) -> None:
        self.name = name
        self.lock = threading.Lock()
        self.tokenizer = AutoTokenizer.from_pretrained(name)
        device, dtype = ("cuda", torch.float16) if torch.cuda.is_available() else ("cpu", torch.float32)
        self.network = AutoModelForCausalLM.from_pretrained(name, dtype=dtype).to(device)
        ends = self.network.generation_config.eos_token_id
        self.end_tokens = {self.tokenizer.eos_token_id, *(ends if isinstance(ends, list) else [ends])}

    def parse(self, body: Any) -> ChatRequest:
        """Validates and tokenizes the JSON body of a request."""
        messages = body.get("messages") if isinstance(body, dict) else None
        if not isinstance(messages, list) or not messages or not all(map(is_message, messages)):
            raise ValueError("`messages` must be a list of objects with the strings `role` and `content`")
        if self.tokenizer.chat_template:
            text = self.tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        else:
            text = "".join(f"{it['role']}: {it['content']}\n" for it in messages) + "assistant:"
        prompt = self.tokenizer.encode(text, add_special_tokens=False)
        context = self.network.config.max_position_embeddings
        if len(prompt) >= context:
            raise ValueError(f"the conversation has {len(prompt)} tokens, and the model takes {context}; start a new one")
        limit = body.get("max_completion_tokens") or body.get("max_tokens") or DEFAULT_MAX_TOKENS
        temperature = 1 if body.get("temperature") is None else body["temperature"]
        if not (isinstance(limit, int) and limit > 0 and isinstance(temperature, int | float) and 0 <= temperature <= 2):
            raise ValueError("`max_tokens` must be a positive integer, and `temperature` a number from 0 to 2")
        return ChatRequest(prompt, min(limit, context - len(prompt)), temperature, bool(body.get("stream")))

    def generate(self, request: ChatRequest) -> Iterator[tuple[str, str | None]]:
        """Yields the reply in pieces. Only the last piece has a finish reason."""
        reply: list[int] = []
        cache, sent, reason = None, "", None
        while reason is None:
            with torch.inference_mode():
                tokens = torch.tensor([reply[-1:] or request.prompt], device=self.network.device)
                output = self.network(tokens, past_key_values=cache, use_cache=True)
            cache = output.past_key_values
            reply.append(sample(output.logits[0, -1].float(), request.temperature))
            if reply[-1] in self.end_tokens:
                reason = "stop"
            elif len(reply) == request.max_tokens:
                reason = "length"
            # A token can end in the middle of a character, which then decodes as U+FFFD.
            text = self.tokenizer.decode(reply, skip_special_tokens=True).rstrip("\ufffd")
            yield text[len(sent) :], reason
            sent = text


def is_message(value: Any) -> bool:
    return isinstance(value, dict) and all(isinstance(value.get(key), str) for key in ("role", "content"))


def sample(logits: torch.Tensor, temperature: float) -> int:
    if temperature < 1e-5:
        return int(logits.argmax())
    return int(torch.multinomial((logits / temperature).softmax(-1), 1))


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = 60
    model: Model

    def do_GET(self) -> None:
        if self.path == "/health":
            return self.send_json(200, {})
        if self.path != "/v1/models":
            return self.refuse(404, "use GET /v1/models or POST /v1/chat/completions")
        model = {"id": self.model.name, "object": "model", "created": 0, "owned_by": "drigs"}
        return self.send_json(200, {"object": "list", "data": [model]})

    def do_POST(self) -> None:
        if self.path != "/v1/chat/completions":
            return self.refuse(404, "use GET /v1/models or POST /v1/chat/completions")
        try:
            length = int(self.headers.get("Content-Length", 0))
            if not 0 < length <= MAX_REQUEST_BYTES:
                return self.refuse(400, f"Content-Length must be from 1 to {MAX_REQUEST_BYTES}")
            request = self.model.parse(json.loads(self.rfile.read(length)))
        except (ValueError, jinja2.TemplateError) as error:
            return self.refuse(400, str(error))
        try:
            with self.model.lock:
                self.complete(request)
        except ConnectionError:
            self.close_connection = True
            self.log_message("the client disconnected; generation stopped")
        return None

    def complete(self, request: ChatRequest) -> None:
        common = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": int(time.time()), "model": self.model.name}
        if not request.stream:
            pieces, reasons = zip(*self.model.generate(request), strict=True)
            choice = {"index": 0, "message": {"role": "assistant", "content": "".join(pieces)}, "finish_reason": reasons[-1]}
            self.send_json(200, {**common, "object": "chat.completion", "choices": [choice]})
            return
        self.send_head(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
        role = {"role": "assistant"}
        for piece, reason in self.model.generate(request):
            choice = {"index": 0, "delta": {**role, "content": piece}, "finish_reason": reason}
            event = json.dumps({**common, "object": "chat.completion.chunk", "choices": [choice]})
            self.send_chunk(f"data: {event}\n\n".encode())
            role = {}
        self.send_chunk(b"data: [DONE]\n\n")
        self.send_chunk(b"")

    def refuse(self, status: int, message: str) -> None:
        # The request's body may be unread, so the connection cannot be reused.
        self.send_json(status, {"error": {"message": message, "type": "invalid_request_error"}}, Connection="close")

    def send_json(self, status: int, value: object, **headers: str) -> None:
        body = json.dumps(value).encode()
        self.send_head(status, {"Content-Type": "application/json", "Content-Length": str(len(body)), **headers})
        self.wfile.write(body)

    def send_head(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def send_chunk(self, data: bytes) -> None:
        self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", help="a name on the Hugging Face Hub, or a directory")
    parser.add_argument("--port", type=int, default=os.environ.get("DRIGS_SERVICE_PORT", "8000"))
    args = parser.parse_args()
    # The port opens only after the model has loaded.
    Handler.model = Model(args.model)
    with ThreadingHTTPServer(("127.0.0.1", args.port), Handler) as server:
        print(f"serving {args.model} on port {args.port}", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
