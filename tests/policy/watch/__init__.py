"""Tests of how denied packets are recorded, and reported to the clients that watch them."""
