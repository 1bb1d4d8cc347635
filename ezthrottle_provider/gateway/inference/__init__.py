"""What the gateway does for model servers.

``models`` has the open paths, and ``model_call`` what a request asks for. ``token_meter`` charges a call, with the help
of ``token_count``, ``stream_usage`` and ``choice_usage``. ``request_body`` replaces a body. ``prompt_lists`` sends a
long list of prompts in parts, and ``merging`` joins their answers.
"""
