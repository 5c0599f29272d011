"""The names of the files of a part. Tools without torch need them, too."""

METADATA = "metadata"
"""The directory with the values that are not tensors. Other tools need not open its files."""


def manifest_name(shard: int) -> str:
    return f"shard-{shard:05d}.json"


def tensors_name(shard: int, suffix: str = "") -> str:
    return f"shard-{shard:05d}{suffix}.safetensors"


def metadata_name(shard: int) -> str:
    return f"{METADATA}/{tensors_name(shard)}"
