"""The meshes that a model allows, and the choice among them."""
