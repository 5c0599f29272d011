"""The small state, which each rank keeps for itself. Begin to read at rank_state.py."""
