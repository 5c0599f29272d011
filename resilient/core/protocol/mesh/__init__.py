"""The meshes that a model allows, and the choice among them. Begin to read at parallel.py."""
