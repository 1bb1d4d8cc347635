"""Modules that several layers use, and that applications do not import.

``records`` makes frozen values, and ``extras`` says how to install an optional dependency. ``quota_notation`` parses
quotas, and ``request_keys`` reads API keys. ``private_files`` and ``process_hooks`` deal with the operating system.
``escaping`` makes untrusted text safe to show.
"""
