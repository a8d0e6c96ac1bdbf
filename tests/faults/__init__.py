"""Tests that inject faults into a host, and check what still works and what the doctor reports."""
