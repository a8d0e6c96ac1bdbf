"""Tests that compare our driver on two hosts with a runtime's own bridges on one host."""
