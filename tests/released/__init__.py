"""Compatibility: programs written against a released commit keep working, and what they stored opens whole.

Each folder has the name of the commit that it records, since some versions were released twice. ``git tag`` lists the
last commit of each version.
"""
