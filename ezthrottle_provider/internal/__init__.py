"""The lowest layer: modules that several layers use, and that applications do not import.

``records`` makes frozen values, and ``extras`` says how to install an optional dependency. ``quota_notation`` parses
quotas, and ``request_keys`` hashes API keys. ``private_files``, ``process_hooks`` and ``lifetimes`` deal with files,
forks and the end of a provider. ``escaping`` makes untrusted text safe to show, and ``bounded`` bounds a table.
"""
