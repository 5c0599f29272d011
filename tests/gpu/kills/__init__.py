"""Kills ranks on emulated GPUs, and compares each recovery with torchrun. Begin at campaign.py."""
