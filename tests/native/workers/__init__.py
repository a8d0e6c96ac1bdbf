"""Tests of the workers and their flow queues."""
