"""Real embeddings for bench/search: WordNet's definitions (Debian's `wordnet-base`), encoded by all-MiniLM-L6-v2."""

import random
from pathlib import Path

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"
WORDNET = Path("/usr/share/wordnet")
BATCH = 64


def definitions(count: int) -> list[str]:
    """Distinct definitions, in a random but fixed order."""
    lines = (line for path in WORDNET.glob("data.*") for line in path.read_text().splitlines())
    texts = sorted({line.partition(" | ")[2].partition(";")[0].strip() for line in lines if " | " in line})
    if len(texts) < count:
        raise SystemExit(f"{WORDNET} has {len(texts)} definitions, and {count} are needed: install wordnet-base")
    return random.Random(0).sample(texts, count)


def embed(texts: list[str]) -> np.ndarray:
    """One row of unit length for each text."""
    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    tokenizer.enable_padding()
    model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"))
    # Texts of similar lengths need little padding.
    order = np.argsort([sum(tokenizer.encode(text).attention_mask) for text in texts])
    rows = []
    for start in range(0, len(texts), BATCH):
        encoded = tokenizer.encode_batch([texts[index] for index in order[start : start + BATCH]])
        ids = np.array([text.ids for text in encoded])
        mask = np.array([text.attention_mask for text in encoded])
        tokens = model.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})[0]
        rows.append((tokens * mask[:, :, None]).sum(axis=1))
    vectors = np.concatenate(rows)[np.argsort(order)]
    return (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float32)


def load(count: int, cache: Path) -> np.ndarray:
    """Computing them takes minutes, so they are kept in the folder `cache`."""
    path = cache / f"embeddings-{count}.npy"
    if not path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        np.save(path, embed(definitions(count)))
    return np.load(path)
