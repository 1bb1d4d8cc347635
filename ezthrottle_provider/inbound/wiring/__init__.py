"""Warnings about mistakes of wiring: settings and calls that are valid, but have no effect in this app.

Start with ``checks``, which runs the checks of one provider, from its requests and its ticks.

A false alarm does more harm than silence. So each check waits for evidence, and says nothing where it cannot know.
"""
