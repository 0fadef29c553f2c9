"""Keeps bytecode in the user's cache on this DRIGS worker, because `__pycache__` is deleted with the job.

An entry is named by the hash of its source, so a job that changes a package cannot affect another job. Runs on Python 3.7 and later.
"""

from __future__ import annotations

import _imp
import marshal
import os
import sys
from _frozen_importlib_external import MAGIC_NUMBER, SourceFileLoader, SourceLoader, cache_from_source

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import CodeType

HASH_BYTES = 8


def install(cache: str) -> None:
    compile_source = SourceLoader.source_to_code
    directory = f"{cache}/{sys.implementation.cache_tag}-{MAGIC_NUMBER.hex()}-{sys.flags.optimize}"

    def get_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
        path = loader.get_filename(fullname)
        # Import hooks, such as those of type checkers, make other code of the same source.
        is_plain = type(loader) is SourceFileLoader and getattr(loader.source_to_code, "__func__", None) is compile_source
        if not is_plain or getattr(sys, "pycache_prefix", None) or os.access(cache_from_source(path), os.F_OK):
            return SourceLoader.get_code(loader, fullname)
        source = loader.get_data(path)
        entry = f"{directory}/{_imp.source_hash(0, source).hex()}-{len(source)}"
        try:
            stored = memoryview(loader.get_data(entry))
        except OSError:
            stored = memoryview(b"")
        # A power cut can leave a part of an entry.
        if stored[:HASH_BYTES] == _imp.source_hash(0, stored[HASH_BYTES:]):
            code: CodeType = marshal.loads(stored[HASH_BYTES:])
            _imp._fix_co_filename(code, path)  # type: ignore[attr-defined, unused-ignore]
            return code
        code = loader.source_to_code(source, path)
        if not sys.dont_write_bytecode:
            data = marshal.dumps(code)
            # This is atomic, and ignores a full disk.
            loader.set_data(entry, _imp.source_hash(0, data) + data)
        return code

    SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]
