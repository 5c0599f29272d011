"""Writes the generated pages in docs/reference. Run it after a change of an option or of the API.

The API is read from the source text, and not from imported objects. So the page does not depend on
how a release of Python prints annotations and docstrings.
"""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from resilient_run.options import TABLE, Option

ROOT = Path(__file__).resolve().parents[2]
NAMES = ROOT / "docs/site/documented-names.txt"
"""Each name that was ever documented. One that is gone needs an upgrade step in CHANGELOG.md."""

OPTIONS_INTRODUCTION = """\
<!-- `python docs/site/reference.py` writes this page from launcher/resilient_run/options.py. -->
# Options of `resilient-run`

`resilient-run` accepts every option of `torchrun`. Options come before the script. `--help` \
shows the options that are printed in bold here, and `--help-all` shows all of them. As with \
`torchrun`, an environment variable such as `PET_SPARES=2` sets the default of an option, except \
for `--logs-specs`, `--numa-binding` and the options that may be repeated.

A `TIME` is a number of seconds, or has the units `ms`, `s`, `m`, `h` and `d`, as in `90`, \
`500ms` or `1h30m`. The form `1:30:00` works, too, and the same forms are accepted wherever else \
a time is expected. A path may begin with `~`. An empty value, such as that of an unset variable, \
is an error for paths and for all options that `torchrun` does not have.

An option with the scope *job* must be the same on all nodes, whereas one with the scope *node* \
may differ. [Rendezvous and ports](rendezvous.md#settings) lists the keys of \
`--rdzv-conf`, and [Fault injection](../operate/fault-injection.md) those of `--inject`."""

API_INTRODUCTION = """\
<!-- `python docs/site/reference.py` writes this page from the docstrings of the package. -->
# API

This page describes the names that a training script uses. [Convert a script](../guide/script.md) \
shows how they fit together."""

ADAPTER_INTRODUCTION = """\
<!-- `python docs/site/reference.py` writes this page from the docstrings of the package. -->
# Adapter API

You need these names only to [write an adapter](../frameworks/adapters.md) for a framework."""

API = (
    ("resilient/api/train.py", "train", "resilient.train"),
    ("resilient/api/job.py", "Job", "resilient.Job"),
    ("resilient/core/data/loader.py", "JobLoader", "The loader"),
    ("resilient/core/state/objects/plain.py", "State", "resilient.State"),
    ("resilient/core/state/objects/protectable.py", "Protectable", "resilient.Protectable"),
    ("resilient/core/protocol/mesh/parallel.py", "Parallel", "resilient.Parallel"),
    ("resilient/core/gradients/pipeline.py", "Pipeline", "The pipeline"),
    ("resilient/ext/services/versions.py", "Versions", "resilient.Versions"),
    ("resilient/ext/services/versions.py", "WeightVersion", "resilient.WeightVersion"),
    ("resilient/ext/services/orders.py", "Service", "resilient.Service"),
    ("resilient/ext/diloco/options.py", "DiLoCo", "resilient.DiLoCo"),
    ("launcher/resilient_run/commands/launch/local.py", "launch", "resilient.launch"),
    (
        "launcher/resilient_run/commands/launch/on_ray.py",
        "launch_on_ray",
        "resilient.launch_on_ray",
    ),
)
"""The file, the name and the heading of each section."""

ADAPTER_API = (
    ("resilient/adapter/base.py", "Adapter", "resilient.adapter.Adapter"),
    ("resilient/core/state/objects/shard.py", "Shard", "resilient.adapter.Shard"),
    ("resilient/core/state/objects/shard.py", "OptimizerView", "resilient.adapter.OptimizerView"),
    ("resilient/core/state/objects/plain.py", "Fields", "resilient.adapter.Fields"),
    ("resilient/adapter/loop.py", "Loop", "resilient.adapter.Loop"),
)

VARIABLES = {
    "Job": "job",
    "JobLoader": "loader",
    "Pipeline": "pipeline",
    "Service": "service",
    "Protectable": "protectable",
    "Adapter": "adapter",
    "Shard": "shard",
    "Fields": "fields",
    "Loop": "loop",
}
"""The classes whose objects a script gets or defines, and their usual names in a script."""

LOADER_MEMBERS = {"batch_weight", "is_at_end", "first_world_size", "step_due", "num_done"}
"""The members of the loader that are meant for scripts. The others are for the runtime."""

# Options, calls, decorators, environment variables and examples of values are shown as code.
CODE = re.compile(
    r"(?<![\w-])(--?[a-z][a-z-]*(?: no\b| MIN:MAX)?|@\w+\.\w+|\w+\.\w+\(\)|\./\w+"
    r"|[A-Z]+_[A-Z_]+|\w+[:=]\S*\w)"
)
SECTION = re.compile(r"\n\n(Args|Attributes|Returns|Raises):\n")


def wrap(text: str, bullet: str = "") -> str:
    """Fill a paragraph to 120 columns, such that no line begins like an item of a list."""
    text = re.sub(r" (?=([-+*]|\d+\.)( |$))", "\0", " ".join(text.split()))
    indents = {"initial_indent": bullet, "subsequent_indent": " " * len(bullet)}
    filled = textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False, **indents)
    return filled.replace("\0", " ")


def introduction(text: str) -> list[str]:
    heading, *paragraphs = text.split("\n\n")
    return [heading, *map(wrap, paragraphs)]


def row(option: Option) -> str:
    usage = f"**`{option.usage}`**" if option.is_common else f"`{option.usage}`"
    description = CODE.sub(r"`\1`", option.description)
    return f"| {usage} | {option.scope} | {description} |"


def options_page() -> Iterator[str]:
    """Yield the blocks of options.md."""
    yield from introduction(OPTIONS_INTRODUCTION)
    for title, section in TABLE.items():
        yield f"## {title}"
        yield "\n".join(["| Option | Scope | Meaning |", "|---|---|---|", *map(row, section)])


def parse_docstring(node: ast.ClassDef | ast.FunctionDef) -> tuple[str, list[tuple[str, str]]]:
    """Return the prose of a docstring, and the label and the text of each entry of its sections."""
    prose, *sections = SECTION.split(ast.get_docstring(node) or "")
    entries = []
    for title, body in zip(sections[::2], sections[1::2], strict=True):
        if title == "Returns":
            entries.append(("Returns", body))
            continue
        for entry in re.split(r"\n(?=\S)", textwrap.dedent(body)):
            name, text = entry.split(": ", 1)
            entries.append((f"Raises `{name}`" if title == "Raises" else f"`{name}`", text))
    return prose, entries


def blocks(prose: str, entries: list[tuple[str, str]]) -> Iterator[str]:
    """Yield paragraphs, indented code and a list as Markdown."""
    for paragraph in filter(None, re.split(r"\n\n(?=\S)|(?<=:)\n\n", prose)):
        if paragraph.startswith("* "):
            yield "\n".join(wrap(item, "* ") for item in f"\n{paragraph}".split("\n* ")[1:])
        else:
            yield paragraph if paragraph.startswith("    ") else wrap(paragraph)
    if entries:
        yield "\n".join(wrap(f"{label}: {text}", "* ") for label, text in entries)


def type_in(annotation: ast.expr | None) -> str:
    if isinstance(annotation, ast.Constant):
        return str(annotation.value)  # without its quotes
    return ast.unparse(annotation) if annotation else "Any"


def parameter(name: str, annotation: ast.expr | None, default: ast.expr | None) -> str:
    kind = type_in(annotation)
    if kind == "Any":
        return f"{name}={ast.unparse(default)}" if default else name
    return f"{name}: {kind} = {ast.unparse(default)}" if default else f"{name}: {kind}"


def signature(name: str, node: ast.FunctionDef) -> str:
    """Return the signature of a function without `self`, and without types that say nothing."""
    args = node.args
    defaults = [None] * (len(args.args) - len(args.defaults)) + args.defaults
    pairs = zip(args.args, defaults, strict=True)
    parts = [parameter(arg.arg, arg.annotation, value) for arg, value in pairs if arg.arg != "self"]
    if args.vararg or args.kwonlyargs:
        parts.append(f"*{args.vararg.arg}" if args.vararg else "*")
    pairs = zip(args.kwonlyargs, args.kw_defaults, strict=True)
    parts += [parameter(arg.arg, arg.annotation, value) for arg, value in pairs]
    if args.kwarg:
        parts.append(f"**{args.kwarg.arg}")
    result = type_in(node.returns)
    return f"`{name}({', '.join(parts)})" + ("`" if result in ("Any", "None") else f" -> {result}`")


def class_blocks(heading: str, node: ast.ClassDef) -> Iterator[str]:
    """Yield a class with the fields of its constructor, or with its attributes and methods."""
    prose, entries = parse_docstring(node)
    if node.name not in VARIABLES:
        fields = [field for field in node.body if isinstance(field, ast.AnnAssign)]
        parts = [parameter(ast.unparse(it.target), it.annotation, it.value) for it in fields]
        call = f"`{heading}({', '.join(parts)})`: " if parts else ""
        yield from blocks(call + prose, entries)
        return

    def is_public(name: str) -> bool:
        return name in LOADER_MEMBERS if node.name == "JobLoader" else not name.startswith("_")

    variable, methods = VARIABLES[node.name], []
    attributes = [(label.strip("`"), text) for label, text in entries]
    for member in node.body:
        if (
            isinstance(member, ast.FunctionDef)
            and is_public(member.name)
            and ast.get_docstring(member)
        ):
            if "property" in map(ast.unparse, member.decorator_list):
                attributes.append((member.name, ast.get_docstring(member) or ""))
            else:
                methods.append(member)
    yield from blocks(
        prose, [(f"`{variable}.{n}`", text) for n, text in attributes if is_public(n)]
    )
    for method in methods:
        yield f"### {variable}.{method.name}"
        yield from function_blocks(f"{variable}.{method.name}", method)


def function_blocks(name: str, node: ast.FunctionDef) -> Iterator[str]:
    prose, entries = parse_docstring(node)
    return blocks(f"{signature(name, node)}: {prose}", entries)


def definitions(file: str) -> dict[str, ast.ClassDef | ast.FunctionDef]:
    """Return the classes and functions of a file. Of overloads, the implementation comes last."""
    body = ast.parse((ROOT / file).read_text()).body
    return {node.name: node for node in body if isinstance(node, ast.ClassDef | ast.FunctionDef)}


def further_names(file: str) -> Iterator[tuple[str, str]]:
    """Yield the names that a module passes on, unless they have a section, with their summaries."""
    described = {name for _, name, _ in API + ADAPTER_API}
    described |= definitions("resilient/errors.py").keys()
    for line in ast.walk(ast.parse((ROOT / file).read_text())):
        if isinstance(line, ast.ImportFrom) and line.module != "typing":
            source = f"{line.module}".replace(".", "/") + ".py"
            for alias in (its for its in line.names if its.name not in described):
                yield summary(source, alias.name, alias.asname or alias.name)


def summary(file: str, name: str, public_name: str) -> tuple[str, str]:
    """Return a label and the first paragraph of the docstring of a class, function or variable."""
    if node := definitions(file).get(name):
        is_class = isinstance(node, ast.ClassDef)
        label = f"`{public_name}`" if is_class else signature(public_name, node)
        return label, parse_docstring(node)[0].split("\n\n")[0]
    (text,) = re.findall(
        rf'^{name} = .*\n"""((?s:.*?))(?:"""|\n\n)', (ROOT / file).read_text(), re.M
    )
    return f"`{public_name}`", text


def sections(names: tuple[tuple[str, str, str], ...]) -> Iterator[str]:
    for file, name, heading in names:
        node = definitions(file)[name]
        yield f"## {heading}"
        if isinstance(node, ast.ClassDef):
            yield from class_blocks(heading, node)
        else:
            yield from function_blocks(heading, node)


def adapter_page() -> Iterator[str]:
    """Yield the blocks of adapter-api.md."""
    yield from introduction(ADAPTER_INTRODUCTION)
    yield from sections(ADAPTER_API)
    for file in "resilient/adapter/__init__.py", "resilient/adapter/data.py":
        module = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        yield f"## Further names of {module}"
        yield from blocks("Their docstrings have the details.", sorted(further_names(file)))


def api_page() -> Iterator[str]:
    """Yield the blocks of api.md."""
    yield from introduction(API_INTRODUCTION)
    yield from sections(API)
    yield "## Errors"
    errors = []
    for name, node in definitions("resilient/errors.py").items():
        prose, attributes = parse_docstring(node)
        text = " ".join([prose, *(f"{label}: {text}" for label, text in attributes)])
        errors.append((f"`resilient.{name}({', '.join(map(ast.unparse, node.bases))})`", text))
    yield from blocks("", errors)


def names_in(api: str, options: str, formats: str) -> set[str]:
    """Return the public names, the options and the metrics that these pages describe."""
    further = api.partition("## Further names")[2].partition("\n# API")[0]
    return {
        *re.findall(r"(?:\n\n|\n\* )`(\w+\.[\w.]+)[(`]", api),
        *re.findall(r"^\* `([\w.]+)", further, re.M),
        *re.findall(r"^\| \**`(--[\w-]+)", options, re.M),
        *re.findall(r"^\| `(resilient_\w+)", formats, re.M),
    }


def documented_names() -> set[str]:
    texts = ("\n\n".join(page) for page in ([*adapter_page(), *api_page()], options_page()))
    return names_in(*texts, (ROOT / "docs/reference/formats.md").read_text())


def pages() -> dict[Path, str]:
    """Return the path and the text of each page, and of the list of names."""
    names = sorted(documented_names().union(NAMES.read_text().split()))
    return {NAMES: "\n".join(names) + "\n"} | {
        ROOT / "docs/reference" / name: "\n\n".join(page) + "\n"
        for name, page in (
            ("options.md", options_page()),
            ("api.md", api_page()),
            ("adapter-api.md", adapter_page()),
        )
    }


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
