"""Our adapters for training frameworks. Begin to read at fsdp1.py.

An adapter protects the state of its framework, and makes the framework continue with the right step
when the train function is called again. It uses only the public interface in resilient/adapter.
adapter/registry.py lists the class with which each adapter begins.
"""
