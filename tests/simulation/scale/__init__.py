"""The decisions and the bookkeeping of a job with thousands of nodes."""
