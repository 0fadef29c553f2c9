"""Adds to the keys of Numba's cache what it has compiled into a function as constants, because DRIGS keeps that cache for later jobs.

Numba itself compares only the time and size of the function's file. Runs on Python 3.7 and later.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import marshal
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any

CONSTANTS = (int, float, complex, str, bytes, range, slice, enum.Enum, type(None))
INSTALLED = (os.path.join(sys.prefix, ""), os.path.dirname(os.__file__) + os.sep)


def install() -> None:
    """Does nothing until Numba has defined its cache, or if the user has chosen that cache's directory."""
    cache = getattr(sys.modules.get("numba.core.caching") or sys.modules.get("numba.caching"), "Cache", None)
    if cache is None or cache._index_key.__module__ == __name__ or ".drigs-compiled" not in os.environ.get("NUMBA_CACHE_DIR", ""):
        return
    numbas_key = cache._index_key

    def index_key(self: Any, signature: object, *args: object) -> object:
        # Compiling imports modules, but the result must be saved under the key that was looked up.
        keys = vars(self).setdefault("_drigs_keys", {})
        if repr(signature) not in keys:
            keys[repr(signature)] = digest(self._py_func)
        return numbas_key(self, signature, *args), keys[repr(signature)]

    cache._index_key = index_key


def digest(function: FunctionType) -> str:
    settings = sorted(it for it in os.environ.items() if it[0].startswith("NUMBA_") and it[0] != "NUMBA_CACHE_DIR")
    # A module that uses Numba can define how any function is compiled.
    sources = [read(it.__file__) for it in list(sys.modules.values()) if isinstance(it, ModuleType) and is_own(it)]
    hasher = hashlib.sha256()
    for part in (settings, *sorted(it for it in sources if b"numba" in it), *describe_function(function, set())):
        data = part if isinstance(part, bytes) else repr(part).encode()
        hasher.update(b"%d:%b" % (len(data), data))
    return hasher.hexdigest()


def describe_function(function: FunctionType, seen: set[object]) -> Iterator[object]:
    if function in seen:
        return
    seen.add(function)
    code = function.__code__
    yield function.__qualname__
    yield read(code.co_filename) or marshal.dumps(code)
    names, values = tuple(names_in(code)), [function.__defaults__]
    values += [function.__globals__[it] for it in names if it in function.__globals__]
    for cell in function.__closure__ or ():
        with suppress(ValueError):
            values.append(cell.cell_contents)
    for value in values:
        yield from describe(value, names, seen)


def describe(value: Any, names: tuple[str, ...], seen: set[object]) -> Iterator[object]:
    """`names` has the attributes that the function may read."""
    package = str(type(value).__module__).partition(".")[0]
    yield type(value).__name__
    if isinstance(value, CONSTANTS):
        yield repr(value)
    elif isinstance(value, tuple):
        yield len(value), getattr(value, "_fields", None)
        for item in value:
            yield from describe(item, names, seen)
    elif isinstance(value, (sys.modules["numpy"].ndarray, sys.modules["numpy"].generic)):
        yield from (value.dtype, value.shape, value.flags.f_contiguous, value.tobytes())
    elif isinstance(value, (ModuleType, type)):
        yield value.__name__, getattr(value, "_fields", None)
        if (id(value), names) not in seen:
            seen.add((id(value), names))
            for name in names:
                # An installed module may import or warn when it is asked for a name that it lacks.
                found = getattr(value, name, None) if isinstance(value, type) or is_own(value) else vars(value).get(name)
                yield from describe(found, names, seen)
            for method in getattr(vars(value).get("class_type"), "methods", {}).values():
                yield from describe_function(method, seen)
    elif package == "numba" and isinstance(getattr(value, "__wrapped__", None), FunctionType):
        yield from describe_function(value.__wrapped__, seen)
    elif isinstance(value, FunctionType) and not value.__code__.co_filename.startswith(INSTALLED):
        yield from describe_function(value, seen)
    elif package in ("numpy", "numba") and " at 0x" not in repr(value):
        yield repr(value)
    elif callable(value):
        yield getattr(value, "__module__", None), getattr(value, "__name__", None)


def names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)


def is_own(module: ModuleType) -> bool:
    # This does not load a lazy module.
    path = object.__getattribute__(module, "__dict__").get("__file__")
    return isinstance(path, str) and path.endswith(".py") and not path.startswith(INSTALLED)


@functools.lru_cache(maxsize=None)  # noqa: UP033
def read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""
