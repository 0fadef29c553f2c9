"""Reads ignore files, which have the syntax of `.gitignore`, as `src/client/spec/files/patterns.rs` does."""

from __future__ import annotations

import codecs
import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

from drigs.errors import DrigsError

DRIGSIGNORE = ".drigsignore"
POSIX_CLASSES = {
    b"alnum": rb"0-9A-Za-z",
    b"alpha": rb"A-Za-z",
    b"blank": rb" \t",
    b"cntrl": rb"\x00-\x1f\x7f",
    b"digit": rb"0-9",
    b"graph": rb"!-~",
    b"lower": rb"a-z",
    b"print": rb" -~",
    b"punct": rb"!-/:-@\[-`{-~",
    b"space": rb"\s",
    b"upper": rb"A-Z",
    b"xdigit": rb"0-9A-Fa-f",
}
TOKEN = re.compile(rb"(?P<deep>(?<![^/])\*{2,}(?:/|\Z))|\*+|\[[!^]?\]?(?:\[:\w+:\]|\\.|[^\]\\])*\]|\\?.", re.DOTALL)
MEMBER = re.compile(rb"\[:(\w+):\]|\\?(.)(?:-\\?(.))?", re.DOTALL)


@dataclass(frozen=True)
class Rule:
    base: Path
    regex: re.Pattern[bytes]
    is_negated: bool
    only_directories: bool


#: The rules that apply in a directory. Later ones take precedence.
Patterns = tuple[Rule, ...]


def read(file: Path, base: Path, warnings: list[str]) -> Patterns:
    """Returns the rules of `file`, if it exists, for the paths below `base`. Only Git's files may have an invalid pattern."""
    data = file.read_bytes() if file.is_file() else b""
    try:
        data = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig").encode()
    except UnicodeDecodeError as error:
        if file.name == DRIGSIGNORE:
            raise DrigsError(f"{file} is not UTF-8 text; save the file with UTF-8 encoding") from error
    lines = [line.removesuffix(b"\r") for line in data.split(b"\n")]
    if file.name == DRIGSIGNORE:
        lines = [re.sub(rb"^(!?)\./", rb"\1/", line.lstrip() if b"\\" in line else line.strip()) for line in data.splitlines()]
    rules = []
    for number, line in enumerate(lines, 1):
        try:
            if line and not line.startswith(b"#"):
                rules.append(_rule(line, base))
        except (re.error, KeyError) as error:
            problem = "is not a valid pattern, so it leaves nothing out; correct its brackets or backslashes"
            message = f"{file}:{number}: `{os.fsdecode(line)}` {problem}"
            if file.name == DRIGSIGNORE:
                raise DrigsError(message) from error
            warnings.append(message)
    return tuple(rules)


def excludes(patterns: Patterns, path: Path, is_directory: bool) -> bool:
    """Whether the last rule that matches `path` excludes it. Does not consider its parent directories."""
    names = {base: os.fsencode(path.relative_to(base).as_posix()) for base in {rule.base for rule in patterns}}
    for rule in reversed(patterns):
        if (is_directory or not rule.only_directories) and rule.regex.fullmatch(names[rule.base]):
            return not rule.is_negated
    return False


def read_text(file: Path) -> str:
    """Returns the text of an optional file, which is empty if the file cannot be read."""
    try:
        return file.read_bytes().decode(sys.getfilesystemencoding(), "surrogateescape")
    except OSError:
        return ""


def _rule(line: bytes, base: Path) -> Rule:
    line = re.sub(rb"(\\.)| +\Z", rb"\1", line)
    glob = line.removeprefix(b"!").removesuffix(b"/")
    anchored = glob.removeprefix(b"/") if b"/" in glob else b"**/" + glob
    regex = b"".join(map(_regex, TOKEN.finditer(anchored)))
    return Rule(base, re.compile(regex, re.DOTALL), line.startswith(b"!"), line.endswith(b"/"))


def _regex(match: re.Match[bytes]) -> bytes:
    token = match[0]
    if token in (b"[", b"\\", b"[]", b"[!]", b"[^]"):
        raise re.error("unfinished class or escape")
    if match["deep"]:
        return b"(?:.*/)?" if token.endswith(b"/") else b".*"
    if token.startswith((b"*", b"?")):
        return b"[^/]" if token == b"?" else b"[^/]*"
    if not token.startswith(b"["):
        return re.escape(token[-1:])
    is_negated = token[1:2] in (b"!", b"^")
    members = [
        POSIX_CLASSES[name] if name else re.escape(first) + (last and b"-" + re.escape(last))
        for name, first, last in MEMBER.findall(token[1 + is_negated : -1])
    ]
    return b"(?!/)[" + b"^" * is_negated + b"".join(members) + b"]"
