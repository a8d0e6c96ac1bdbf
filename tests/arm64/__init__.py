"""Tests that apply only to the arm64 wheel. ``make test-arm64`` runs them under qemu-user."""
