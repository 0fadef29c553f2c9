"""Runs one function on a worker. This text travels with each job, so a worker needs Python and nothing else."""

import atexit
import base64
import importlib.util
import os
import pickle
import sys
import traceback
import types
import zlib
from collections.abc import Callable
from typing import Any

# Base64 in the last line of the output, of which a worker looks through the last 4 MiB.
LARGEST = 3 << 20


def main() -> int:
    parts = sorted(name for name in os.environ if name.startswith("PYTHON_CALL_"))
    packed = "".join(os.environ.pop(name) for name in parts)
    mark, paths, script, call = pickle.loads(zlib.decompress(base64.b64decode(packed)))
    sys.path += [path for path in paths if path not in sys.path]
    outcome: list[bytes] = []
    # The first to be registered is the last to print.
    atexit.register(lambda out: tell(out, mark, outcome[0]), os.dup(1))
    try:
        if script:
            load_main(*script)
        function, args, kwargs = pickle.loads(call)
        outcome.append(pack(function(*args, **kwargs), ""))
    except BaseException as error:
        outcome[:] = [pack_error(error)]
        traceback.print_exc()
        return 1
    return 0


def load_main(file: str, text: str) -> None:
    """As `multiprocessing` does it: what stands under `if __name__ == "__main__"` is not run."""
    module = types.ModuleType("__mp_main__")
    module.__file__ = file
    sys.modules["__main__"] = sys.modules["__mp_main__"] = module
    if importlib.util.find_spec("drigs") is None:
        # The script that submitted this imports it, but only to submit.
        sys.modules["drigs"] = absent = types.ModuleType("drigs")
        vars(absent)["__getattr__"] = missing
    os.environ["DRIGS_LOADS_MAIN"] = "1"
    exec(compile(text, file, "exec"), module.__dict__)
    del os.environ["DRIGS_LOADS_MAIN"]


def missing(name: str) -> Callable[..., Any]:
    if name.startswith("__"):
        raise AttributeError(name)

    def use(*args: Any, **kwargs: Any) -> None:
        raise ImportError(f"drigs.{name}: the package is not installed on this worker")

    return use


def pack(value: object, trace: str) -> bytes:
    packed = base64.b64encode(zlib.compress(pickle.dumps((pickle.dumps(value), trace)), 1))
    if len(packed) > LARGEST:
        raise ValueError(
            f"the serialized result is {len(packed) >> 10} KiB and the limit is {LARGEST >> 10} KiB; "
            "write it to a file on shared storage and return the path"
        )
    return packed


def pack_error(error: BaseException) -> bytes:
    trace = traceback.format_exc()
    try:
        packed = pack(error, trace)
        pickle.loads(pickle.dumps(error))
        return packed
    except Exception:
        return pack(RuntimeError(f"{type(error).__name__}: {error}"[:10000]), trace[-100000:])


def tell(out: int, mark: str, packed: bytes) -> None:
    sys.stdout.flush()
    line = b"\n" + mark.encode() + b" " + packed + b"\n"
    while line:
        line = line[os.write(out, line) :]


if __name__ == "__main__":
    sys.exit(main())
