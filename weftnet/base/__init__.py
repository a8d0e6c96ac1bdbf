"""Types and helpers that every package shares. Imports nothing of ours from outside itself."""
