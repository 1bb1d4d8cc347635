"""What the gateway does for model servers.

Start with ``token_meter``, which charges a call for its tokens.
"""
