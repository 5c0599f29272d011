"""DeepSpeed with ZeRO 1, 2 or 3. Begin to read at support.py, and then shard.py."""
