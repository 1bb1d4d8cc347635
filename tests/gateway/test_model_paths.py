"""The paths of vLLM and SGLang: inference is open, and what controls the server is not."""

import pytest

from ezthrottle_provider.gateway.forwarding import GatewayError
from ezthrottle_provider.gateway.inference.models import needs_slot, reject_admin_path

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    "path", ["/generate", "/encode", "/v1/classify", "/score", "/pooling", "/inference/v1/generate", "/cohere/v2/chat"]
)
def test_inference_is_open_and_queues(path):
    reject_admin_path(path, ())
    assert needs_slot({"method": "POST", "path": path}, ())


@pytest.mark.parametrize(
    "path",
    ["/abort_request", "/flush_cache", "/get_server_info", "/checkpoint/restore", "/start_draft_weight_update"],
)
def test_control_is_closed_even_if_the_server_is_not_recognised(path):
    with pytest.raises(GatewayError):
        reject_admin_path(path, ())
