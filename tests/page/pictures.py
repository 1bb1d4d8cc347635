"""Takes the pictures of the manual, from a staged incident: ``python -m tests.page.pictures``."""

from __future__ import annotations

from pathlib import Path

from tests.monitor.worlds import World
from tests.page.browsers import browser
from tests.page.serving import served

DOCS = Path(__file__).parents[2] / "docs"
PICTURES = {
    "page.png": (1400, 900, "light"),
    "page-dark.png": (1400, 900, "dark"),
    "page-narrow.png": (400, 900, "light"),
    "page-narrow-dark.png": (400, 900, "dark"),
}


def staged() -> World:
    """Ten minutes of a shop's API: a busy morning, and a scraper for the last two and a half."""
    world = World(slots=8)
    for name, pause_s, connections in (("acme", 0.25, 2), ("bluebird", 0.3, 2), ("corner-shop", 0.6, 1)):
        world.client(name, pause_s=pause_s, connections=connections, route="/orders")
        world.client(name, pause_s=2 * pause_s, connections=connections, route="/reports")
    world.run(200.0)
    world.client("delta-mobile", pause_s=0.5, connections=3, route="/search")
    world.run(130.0)
    world.provider.limit("delta-mobile", rps=20)
    world.run(100.0)
    world.client("scraper-7", pause_s=0.05, connections=60, route="/search")
    world.run(150.0)
    return world


def main() -> None:
    world = staged()
    with served(world.provider.page(actions=True)) as url, browser() as started:
        for name, (width, height, scheme) in PICTURES.items():
            context = started.new_context(
                viewport={"width": width, "height": height},
                color_scheme=scheme,
                device_scale_factor=1 if width > 1000 else 1.5,
                java_script_enabled=False,
            )
            page = context.new_page()
            page.goto(url)
            page.screenshot(path=DOCS / name)
            print(f"docs/{name}: {page.inner_text('h1')}")


if __name__ == "__main__":
    main()
