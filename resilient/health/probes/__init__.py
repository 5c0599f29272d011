"""Programs that run as processes of their own, because what they call may hang."""
