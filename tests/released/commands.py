"""The commands of ``ezthrottle``, ``flask ezthrottle`` and ``manage.py ezthrottle``, with options and arguments."""

from argparse import ArgumentParser, _SubParsersAction
from collections.abc import Iterator
from typing import Any

import click

__all__ = ["describe_commands"]


def describe_commands() -> dict[str, Any]:
    """Describe each command and subcommand. Django's settings must be configured."""
    from ezthrottle_provider.cli import main

    return dict([*_click_commands("ezthrottle", main), *_flask_commands(), *_django_commands()])


def _click_commands(name: str, command: click.Command) -> Iterator[tuple[str, Any]]:
    options: dict[str, Any] = {}
    arguments: list[str] = []
    variadic: list[str] = []
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            options |= dict.fromkeys((*parameter.opts, *parameter.secondary_opts), _click_option(parameter))
        elif parameter.nargs == -1:
            variadic.append(f"*{parameter.name}")
        else:
            arguments.append(str(parameter.name) if parameter.required else f"{parameter.name}=None")
    signature = ", ".join([*arguments, *("/" for _ in arguments[:1]), *variadic])
    yield name, {"arguments": f"({signature})", "options": options}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            assert found is not None
            yield from _click_commands(f"{name} {inner}", found)


def _click_option(option: click.Option) -> dict[str, Any]:
    described: dict[str, Any] = {"takes a value": not option.is_flag}
    if isinstance(option.type, click.Choice):
        described["choices"] = list(option.type.choices)
    if isinstance(option.default, int | float | str) and not option.is_flag:
        described["default"] = option.default
    if option.required:
        described["required"] = True
    if option.multiple:
        described["repeatable"] = True
    if option.envvar:
        described["variable"] = option.envvar
    return described


def _flask_commands() -> Iterator[tuple[str, Any]]:
    from flask import Flask

    from flask_ezthrottle import FairQueue

    app = Flask("surface")
    FairQueue(app)
    yield from _click_commands("flask ezthrottle", app.cli.commands["ezthrottle"])


def _django_commands() -> Iterator[tuple[str, Any]]:
    from django.core.management import load_command_class
    from django.core.management.base import BaseCommand

    common = {text for action in BaseCommand().create_parser("", "")._actions for text in action.option_strings}
    parser: ArgumentParser = load_command_class("django_ezthrottle", "ezthrottle").create_parser("manage.py", "")
    for group in parser._actions:
        if isinstance(group, _SubParsersAction):
            for name, command in group.choices.items():
                options = {
                    text: {"takes a value": option.nargs != 0}
                    for option in command._actions
                    for text in option.option_strings
                    if text not in common
                }
                yield f"manage.py ezthrottle {name}", {"arguments": "()", "options": options}
