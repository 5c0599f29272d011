"""The promises that every simulated job must keep."""
