"""Tests that apply only to the arm64 wheel. ``make test SUITE=arm64`` runs them under qemu-user."""
