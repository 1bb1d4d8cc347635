"""A real llama.cpp and a real Ollama, with tiny models that are made on the spot. Without them, a test is skipped."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from testsupport.helpers import until, unused_port
from testsupport.servers import Listening, listening


def write_model(path: Path, width: int = 256, layers: int = 2, *, embeds: bool = False) -> None:
    """Write a Llama with random weights, which can only say letters."""
    import gguf
    import numpy as np

    writer = gguf.GGUFWriter(path, "llama")
    normal = np.random.default_rng(1).normal
    sizes = {"context_length": 2048, "embedding_length": width, "feed_forward_length": 4 * width}
    for name, size in {**sizes, "block_count": layers, "head_count": 8, "layer_norm_rms_eps": 1e-5}.items():
        getattr(writer, f"add_{name}")(size)
    if embeds:
        writer.add_pooling_type(gguf.PoolingType.MEAN)
    tokens = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *"abcdefghijklmnopqrstuvwxyz"]
    writer.add_tokenizer_model("llama")
    writer.add_token_list(tokens)
    writer.add_token_types([2, 3, 3] + [6] * 256 + [1] * 26)
    shapes = {"ffn_gate": (4 * width, width), "ffn_up": (4 * width, width), "ffn_down": (width, 4 * width)}
    shapes |= {f"attn_{name}": (width, width) for name in ("q", "k", "v", "output")}
    shapes |= {"attn_norm": (width,), "ffn_norm": (width,)}
    shapes = {f"blk.{layer}.{name}": shape for layer in range(layers) for name, shape in shapes.items()}
    for name, shape in {**shapes, "token_embd": (len(tokens), width), "output_norm": (width,)}.items():
        writer.add_tensor(f"{name}.weight", normal(len(shape) == 1, 0.02, shape).astype(np.float32))
    output = normal(0, 1, (len(tokens), width)).astype(np.float32)
    output[:-26] = 0
    writer.add_tensor("output.weight", output)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


@contextmanager
def llama_cpp(folder: Path, *, embeds: bool = False) -> Iterator[Listening]:
    """Run llama.cpp with one model and four slots."""
    if not (binary := os.environ.get("EZTHROTTLE_TEST_LLAMA_SERVER") or shutil.which("llama-server")):
        pytest.skip("there is no llama.cpp: put llama-server on PATH, or name it in EZTHROTTLE_TEST_LLAMA_SERVER")
    port = unused_port()
    model = folder / f"{port}.gguf"
    write_model(model, embeds=embeds)

    options = "--parallel 4 --threads 1 --threads-http 40 --chat-template chatml".split()
    if embeds:
        options.append("--embeddings")
    with listening(folder, port, binary, "--port", port, "-m", model, *options) as server:
        until(lambda: httpx.get(f"{server.url}/health").is_success)
        yield server


def _ollama_command(home: Path, url: str) -> list[str]:
    return ["env", f"HOME={home}", f"OLLAMA_MODELS={home}/models", f"OLLAMA_HOST={url}", "OLLAMA_NO_CLOUD=1", "ollama"]


def run_ollama(home: Path, url: str, *arguments: str) -> str:
    """Return what the ``ollama`` command prints. Raises ``CalledProcessError``."""
    command = [*_ollama_command(home, url), *arguments]
    return subprocess.check_output(command, cwd=home, stdin=subprocess.DEVNULL, text=True)


@contextmanager
def ollama(folder: Path) -> Iterator[Listening]:
    """Run Ollama with the models ``chat`` and ``embed``."""
    if not shutil.which("ollama"):
        pytest.skip("there is no ollama on PATH")
    port = unused_port()
    with listening(folder, port, *_ollama_command(folder, f"127.0.0.1:{port}"), "serve") as server:
        for name in ("chat", "embed"):
            write_model(folder / f"{name}.gguf", embeds=name == "embed")
            (folder / "Modelfile").write_text(f"FROM ./{name}.gguf\nPARAMETER num_thread 1\nPARAMETER num_predict 20")
            run_ollama(folder, server.url, "create", name)
        try:
            yield server
        finally:
            # If it were killed, it would leave the processes of its models behind.
            server.process.terminate()
            server.process.wait(30)
