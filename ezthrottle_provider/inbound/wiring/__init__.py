"""Warnings about mistakes of wiring: settings and calls that are valid, but have no effect in this app.

``checks``                                those of one provider, from its requests and its ticks
``missing_middleware``                    a process that uses this package, but has no middleware
``unmatched_routes``                      configured paths and methods that no view has
``app_views``                             the views of the apps in this process

A false alarm does more harm than silence. So each check waits for evidence, and says nothing where it cannot know.
"""
