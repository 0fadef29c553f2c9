"""Chats with a model on a DRIGS cluster, and keeps the conversation in a file. Needs openai.

    DRIGS_TOKEN=… DRIGS_TLS_CA=ca.pem python3 chat.py --model smol https://ctl1:61000/v1 https://ctl2:61000/v1

Each line of input is one message. The history stays on this machine, so it outlives the worker.
"""

import argparse
import json
import os
import ssl
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import openai

Messages = list[dict[str, str]]


def load(path: Path) -> Messages:
    try:
        messages = json.loads(path.read_bytes())
    except FileNotFoundError:
        return []
    except (OSError, ValueError) as error:
        sys.exit(f"cannot read {path}: {error}; choose another --history")
    if not isinstance(messages, list) or not all(isinstance(it, dict) and it.keys() == {"role", "content"} for it in messages):
        sys.exit(f"{path} is not a chat history; choose another --history")
    return messages


def save(path: Path, messages: Messages) -> None:
    """Replaces the file atomically, so that an interruption loses no earlier message."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as draft:
        json.dump(messages, draft, indent=1)
    Path(draft.name).replace(path)


def only_model(client: openai.OpenAI) -> str:
    names = [model.id for model in client.models.list()]
    if len(names) != 1:
        sys.exit(f"choose a model with --model; {client.base_url} has {', '.join(names) or 'none'}")
    return str(names[0])


def stream_reply(client: openai.OpenAI, messages: Messages, args: argparse.Namespace) -> str:
    """Prints the reply as it arrives, and returns it once it is complete."""
    model = args.model or only_model(client)
    options = {"max_tokens": args.max_tokens, "temperature": args.temperature}
    reply, is_complete = "", False
    stream = client.chat.completions.create(model=model, messages=messages, stream=True, **options)
    # The headers can take minutes while the model wakes, so only the body gets the shorter timeout.
    stream.response.request.extensions["timeout"]["read"] = args.timeout
    for chunk in stream:
        for choice in chunk.choices:
            print(choice.delta.content or "", end="", flush=True)
            reply += choice.delta.content or ""
            is_complete |= choice.finish_reason is not None
    print()
    if not is_complete:
        raise ConnectionError("the reply was cut off")
    return reply


def ask(clients: list[openai.OpenAI], messages: Messages, args: argparse.Namespace) -> str | None:
    """Tries each controller once. One that fails moves to the end of `clients`."""
    for client in list(clients):
        try:
            return stream_reply(client, messages, args)
        except Exception as error:  # A broken stream raises the errors of openai's HTTP library.
            print(f"{client.base_url}: {error.__cause__ or error}", file=sys.stderr)
            clients.append(clients.pop(0))
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("urls", nargs="+", metavar="URL", help="the /v1 URLs of the controllers, or the URLs of one service")
    parser.add_argument("--model", help="the model's name (default: the only one)")
    parser.add_argument("--history", type=Path, default="chat.json", help="the conversation's file (default: %(default)s)")
    parser.add_argument("--max-tokens", type=int, default=512)
    parser.add_argument("--temperature", type=float, default=0.3)
    parser.add_argument("--timeout", type=float, default=60, help="seconds of silence that end a started reply (default: %(default)s)")
    args = parser.parse_args()
    http = openai.DefaultHttpxClient(verify=ssl.create_default_context(cafile=os.environ.get("DRIGS_TLS_CA")))
    # A local cluster without a secret needs no token, but the client requires a key.
    token = os.environ.get("DRIGS_TOKEN") or "none"
    urls = [url if urlsplit(url).path.rstrip("/") == "/v1" else f"{url.rstrip('/')}/v1" for url in args.urls]
    clients = [openai.OpenAI(base_url=url, api_key=token, http_client=http, max_retries=0) for url in urls]
    history = load(args.history)
    print(f"{len(history)} earlier messages in {args.history}. Type a message, or Ctrl-D to quit.", file=sys.stderr)
    for line in filter(None, map(str.strip, sys.stdin)):
        messages = [*history, {"role": "user", "content": line}]
        reply = ask(clients, messages, args)
        if reply is None:
            sys.exit("no reply; check `drigs services`, then start the chat again to continue it")
        history = [*messages, {"role": "assistant", "content": reply}]
        save(args.history, history)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
    except OSError as error:
        sys.exit(f"{error}; check --history and DRIGS_TLS_CA")
