"""The files of examples/fleet for containers, parsed."""

import json
import re

import yaml

from testsupport.helpers import ROOT

FOLDER = ROOT / "examples" / "fleet"


def text_of(name: str) -> str:
    return (FOLDER / name).read_text(encoding="utf-8")


def instructions(name: str) -> list[str]:
    """Return the rest of each line of the Dockerfile that begins with a name."""
    return re.findall(rf"^{name} (.+)$", text_of("Dockerfile"), flags=re.MULTILINE)


COMMAND = json.loads(*instructions("CMD"))
NGINX = text_of("nginx.conf")
COMPOSE = yaml.safe_load(text_of("compose.yaml"))
DEPLOYMENT, SERVICE = yaml.safe_load_all(text_of("kubernetes.yaml"))
[CONTAINER] = DEPLOYMENT["spec"]["template"]["spec"]["containers"]
