"""Prints the public interface of DRIGS, one item per line.

Every line that a release printed must still be printed by later versions. Needs `drigs` on PATH, the Python package on
PYTHONPATH and the variables of a new lab. Writes to the current directory.
"""

import importlib
import inspect
import json
import os
import pathlib
import pkgutil
import re
import subprocess
import urllib.request

import drigs

# These depend on the machine's cgroups, or on when the job was measured.
VARYING_FIELDS = (".confinement.", ".isolation.", ".metrics.")
# Released spellings that no help lists.
HIDDEN_COMMANDS = "queues,queue-set,reserve,reservations,cluster init,token revoke,user add,user remove,worker forget"


def cli(*words, stdin=""):
    return subprocess.run(["drigs", *words], input=stdin, check=True, capture_output=True, text=True).stdout


def commands(*path):
    """Yields every subcommand with each of its flags."""
    name = " ".join(("drigs", *path))
    text = cli(*path, "--help")
    yield name
    for short, long in re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)", text, re.MULTILINE):
        yield from (f"{name} {flag}" for flag in (short, long) if flag)
    for section in re.findall(r"^(?!Examples?:)\w[\w ,]*:\n((?:  .*\n)+)", text, re.MULTILINE):
        for command in re.findall(r"^  ([a-z][a-z-]*)  ", section, re.MULTILINE):
            if command != "help" and len(path) < 2:
                yield from commands(*path, command)


def slurm_options():
    for command in ("sbatch", "srun", "salloc", "squeue", "scancel", "sacct", "sinfo", "scontrol"):
        yield f"slurm {command}"
        yield from (f"slurm {command} {flag}" for flag in re.findall(r"(?<![\w-])--[a-z][\w-]+", cli("slurm", command, "--help")))


def fields(prefix, value):
    """Yields the path of every field of a JSON value, and the type of each value that is set."""
    yield prefix
    if isinstance(value, dict):
        for key, item in value.items():
            yield from fields(f"{prefix}.{key}", item)
    elif isinstance(value, list):
        for item in value:
            yield from fields(f"{prefix}[]", item)
    elif value is not None:
        yield f"{prefix}: {'number' if type(value) in (int, float) else type(value).__name__}"


def json_output():
    cli("submit", "--wait", "-G", "1", "-t", "1h", "--", "true")
    cli("submit", "--hold", "--", "true")
    pathlib.Path("note").write_text("text")
    cli("submit", "--wait", "--files", "note", "--artifacts", "note", "--", "true")
    cli("submit", "--wait", "--sweep", "seed=1", "--", "sh", "-c", """echo '{"loss": 1}' >$DRIGS_RESULTS_FILE""")
    cli("secret", "set", "KEY", stdin="value")
    cli("reserve", "demo", "--workers", "worker-1", "--users", "ann", "--for", "1h")
    cli("token", "create", "--user", "ann")
    cli("dataset", "create", "notes", "note")
    listings = "jobs -a,inspect 1,explain 2,workers,gpus,queues,status,policy,reservations,usage,token list,cluster status"
    listings += ",artifacts 3,secret list,settings,share,dataset list,results 4,user list,whoami"
    for command in listings.split(","):
        for line in fields(f"json {command} ", json.loads(cli(*command.split(), "-o", "json"))):
            if not any(field in line for field in VARYING_FIELDS):
                yield line


def parameters(name, function):
    """Yields each parameter with its position, and marks the optional ones."""
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        is_positional = parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
        optional = "=" if parameter.default is not parameter.empty else ""
        yield f"{name}({position if is_positional else '*'}: {parameter.name}{optional})"


def python_package():
    for module in pkgutil.iter_modules(drigs.__path__):
        if not module.name.startswith("_"):
            yield "python " + importlib.import_module(f"drigs.{module.name}").__name__
    for name in drigs.__all__:
        yield f"python {name}"
        for member, value in getattr(getattr(drigs, name), "__dict__", {}).items():
            if inspect.isfunction(value) and value.__module__.startswith("drigs"):
                if member == "__init__" or not member.startswith("_"):
                    yield from parameters(f"python {name}.{member}", value)
            elif not member.startswith("_"):
                yield f"python {name}.{member}"


def http_api():
    with urllib.request.urlopen(os.environ["DRIGS_URL"] + "/openapi.json", timeout=60) as response:
        description = json.load(response)
    for path, methods in description["paths"].items():
        for method, operation in methods.items():
            yield f"http {method} {path}"
            yield from (f"http {method} {path} {parameter['name']}" for parameter in operation.get("parameters", []))
    for name, schema in description["components"]["schemas"].items():
        for part in (schema, *schema.get("allOf", [])):
            yield from (f"http schema {name}.{field}" for field in part.get("properties", {}))


if __name__ == "__main__":
    roles = (commands(*role.split()) for role in ("controller", "server", "lab", "worker --join=host:7070"))
    hidden = (commands(*command.split()) for command in HIDDEN_COMMANDS.split(","))
    parts = (commands(), *roles, *hidden, slurm_options(), json_output(), python_package(), http_api())
    print("\n".join(sorted({line for part in parts for line in part})))
