"""Generate the reference pages from the code: ``python -m tests.docs.reference``.

The text between ``<!-- NAME -->`` and ``<!-- end -->`` on a page is replaced; the text around it is written by hand.
"""

import dataclasses
import importlib
import inspect
import json
import re
from collections.abc import Iterator
from pkgutil import resolve_name

import click

from ezthrottle_provider import cli, config, errors, instrumentation
from ezthrottle_provider.config.outbound import OutboundConfig
from ezthrottle_provider.metrics import PrometheusHook
from ezthrottle_provider.outbound.metrics import OutboundCollector
from tests.released.names import describe_class, signature_of
from testsupport.helpers import ROOT

PAGES = sorted((ROOT / "docs" / "reference").glob("*.md"))
# Only adapters to further frameworks pass these to a Provider.
ADAPTER_ARGUMENTS = re.compile(r"\b(framework|default_slots|defaults|is_proxy)=\w+, ")
# To Prometheus, a label that is always empty does not exist.
EMPTY_LABELS = ("bottleneck",)
TYPES = {"quota": "tiers.NAME.quota", "strategy": "tiers.NAME.strategy", "function": "resolve", "secret": "secret"}


def regenerate(page: str) -> str:
    """Return a page with its generated parts up to date."""

    def replace(found: re.Match[str]) -> str:
        name, *arguments = found[1].split()
        return "\n".join([f"<!-- {found[1]} -->", "", *GENERATORS[name](*arguments), "", "<!-- end -->"])

    return re.sub(r"<!-- (?!end)(.+?) -->\n.*?<!-- end -->", replace, page, flags=re.DOTALL)


def paragraphs(text: str | None) -> list[str]:
    """Return the paragraphs of a docstring as Markdown, without examples."""
    parts = inspect.cleandoc(text or "").replace("``", "`").replace("::\n", ".\n").split("\n\n")
    return [" ".join(part.split()) for part in parts if part and not part.startswith(("\b", " ", "."))]


def summary(thing: object) -> str:
    return paragraphs(inspect.getdoc(thing))[0]


def first_sentence(text: str) -> str:
    return re.split(r"(?<=[.]) ", text)[0]


def call(name: str, signature: str) -> str:
    return f"`{'await ' if signature.startswith('async ') else ''}{name}{signature.removeprefix('async ')}`"


def names(*paths: str) -> Iterator[str]:
    """Functions and classes. A name without a module is that of the package."""
    for path in paths:
        thing = resolve_name(path if "." in path else f"ezthrottle_provider.{path}")
        signature = describe_class(thing).get("signature", "") if isinstance(thing, type) else signature_of(thing)
        yield f"- {call(path, ADAPTER_ARGUMENTS.sub('', signature))}: {summary(thing)}"


def methods(path: str) -> Iterator[str]:
    cls = resolve_name(path)
    for name, signature in describe_class(cls)["methods"].items():
        if not name.startswith("_"):
            yield f"- {call(name, signature)}: {summary(getattr(cls, name))}"


def fields(path: str) -> Iterator[str]:
    """The fields of a dataclass with their comments, and then its properties and methods."""
    cls = resolve_name(path)
    found = re.findall(r"^    ([a-z]\w*): [^#\n]+(?:# (.+))?$", inspect.getsource(cls), re.MULTILINE)
    if plain := [f"`{name}`" for name, comment in found if not comment]:
        yield f"- {', '.join(plain)}"
    yield from (f"- `{name}`: {paragraphs(comment)[0]}" for name, comment in found if comment)
    yield from (f"- `{name}`: {summary(one)}" for name, one in vars(cls).items() if isinstance(one, property))
    yield from methods(path)


def field_names(path: str) -> Iterator[str]:
    yield ", ".join(f"`{field.name}`" for field in dataclasses.fields(resolve_name(path)))


def exceptions() -> Iterator[str]:
    for name, cls in vars(errors).items():
        if name in errors.__all__ and issubclass(cls, Exception):
            bases = ", ".join(base.__name__ for base in cls.__bases__ if base is not errors.EZThrottleError)
            yield f"- `{name}{bases and f'({bases})'}`: {summary(cls)}"


def events() -> Iterator[str]:
    for name, cls in vars(instrumentation).items():
        if isinstance(cls, type) and issubclass(cls, instrumentation.Event) and not cls.__subclasses__():
            own = ", ".join(field for field in inspect.get_annotations(cls) if field != "at")
            mark = r"\*" if issubclass(cls, instrumentation.RequestEvent) else ""
            yield f"- `{name}({own})`{mark}: {first_sentence(summary(cls))}"


def config_types() -> Iterator[str]:
    options = dict(config.reference(config.InboundConfig))
    yield from (f"- *{name}*: {options[key].kind.expects}" for name, key in TYPES.items())


def config_keys(half: str) -> Iterator[str]:
    inbound = dict(config.reference(config.InboundConfig))
    short = {inbound[key].kind.expects: f"*{name}*" for name, key in TYPES.items()}
    yield from ("| Key | Type | Default | Meaning |", "|---|---|---|---|")
    for key, option in config.reference(OutboundConfig if half == "outbound" else config.InboundConfig):
        kind = short.get(option.kind.expects) or option.kind.expects.removeprefix("a ").replace("*", r"\*")
        default = "required" if option.required else "" if option.default is None else f"`{json.dumps(option.default)}`"
        if key == "max_wait":  # writing its default has another effect than leaving it out
            default = "unset"
        yield f"| `{key}` | {kind} | {default} | {option.doc} |"


def messages(letter: str) -> Iterator[str]:
    yield from (f"- **{id}** {first_sentence(text)}" for id, text in config.PROBLEMS.items() if id.startswith(letter))


def commands(group: click.Group = cli.main, *path: str) -> Iterator[str]:
    """A line for each command, with its exit codes if it has its own."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        is_group = isinstance(command, click.Group)
        if not is_group or command.invoke_without_command:
            arguments = [one for one in command.params if isinstance(one, click.Argument)]
            usage = [*path, name, *(piece for one in arguments for piece in one.get_usage_pieces(context))]
            first, *others = paragraphs(command.help)
            text = [first_sentence(first), *(one for one in others if one.startswith("Exit code"))]
            yield f"- `{' '.join(filter(None, usage))}`: {' '.join(text)}"
        if is_group:
            yield from commands(command, name)


def metrics(half: str) -> Iterator[str]:
    collectors = [OutboundCollector(None)]
    if half == "inbound":
        collectors = list(PrometheusHook().registry._collector_to_names)
    yield from ("| Name | Labels | Meaning |", "|---|---|---|")
    for collector in collectors:
        for family in collector.describe():
            labels = getattr(family, "_labelnames", None) or getattr(collector, "_labelnames", ())
            labels = [label for label in labels if label not in EMPTY_LABELS]
            name = family.name + ("_total" if family.type == "counter" else "")
            yield f"| `{name}` | {', '.join(labels)} | {family.documentation} |"


GENERATORS = {
    one.__name__: one
    for one in (
        names,
        methods,
        fields,
        field_names,
        exceptions,
        events,
        config_types,
        config_keys,
        messages,
        commands,
        metrics,
    )
}

if __name__ == "__main__":
    importlib.import_module("testsupport.frameworks.django_project")  # configures Django
    for file in PAGES:
        file.write_text(regenerate(file.read_text(encoding="utf-8")), encoding="utf-8")
