"""The place of a script in the body of its loop, and the ways to stop it between two steps."""
